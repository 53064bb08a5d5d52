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
last = ""  # The index of the answer that is known. It is the same at every member.

for member in itertools.cycle(members):
    url = f"http://{member}/watch?topic={urllib.parse.quote(topic, safe='')}"
    request = urllib.request.Request(url, headers={"Last-Event-ID": last})
    try:
        # Something arrives every 30 seconds, so a longer silence means that the member is gone.
        with urllib.request.urlopen(request, timeout=45) as stream:
            for line in stream:
                field, _, value = line.decode().rstrip("\n").partition(": ")
                if field == "id":
                    index = value
                elif field == "data":
                    producers = json.loads(value).get("producers", [])
                    nsqds = sorted(f"{one['broadcast_address']}:{one['tcp_port']}" for one in producers)
                    print(*nsqds, flush=True)
                    last = index  # Only now: the stream can break within an event.
    except (OSError, ValueError, http.client.HTTPException) as error:  # Also 503: this member has no quorum.
        print(f"{member}: {error}", file=sys.stderr)
    time.sleep(1)
