"""Prints the nsqds of a topic, and prints them again whenever they change.

python3 watch.py TOPIC MEMBER:HTTP_PORT..."""

import http.client
import itertools
import json
import sys
import time
import urllib.parse
import urllib.request

topic, members = sys.argv[1], sys.argv[2:]
last = ""  # The id of the last complete event. It is valid on every member.

for member in itertools.cycle(members):
    url = f"http://{member}/watch?topic={urllib.parse.quote(topic, safe='')}"
    request = urllib.request.Request(url, headers={"Last-Event-ID": last})
    try:
        # A member sends a keep-alive every 30 seconds, so a longer silence means a lost connection.
        with urllib.request.urlopen(request, timeout=45) as stream:
            for line in stream:
                field, _, value = line.decode().rstrip("\n").partition(": ")
                if field == "id":
                    index = value
                elif field == "data":
                    producers = json.loads(value).get("producers", [])
                    nsqds = sorted(f"{producer['broadcast_address']}:{producer['tcp_port']}" for producer in producers)
                    print(*nsqds, flush=True)
                    last = index  # Save the id only after its data, because the stream can break mid-event.
    except (OSError, ValueError, http.client.HTTPException) as error:  # Includes 503 from a member without a quorum.
        print(f"{member}: {error}", file=sys.stderr)
    time.sleep(1)
