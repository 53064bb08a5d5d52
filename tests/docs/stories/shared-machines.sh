use_machines
needs nsqd nsq_tail
secure_cluster

with_nsqd() { execute "$host" install /dev/stdin /usr/local/bin/nsqd < <(cat "$nsqd"); }
listed_at() { curl -sf "$1:4161/lookup?topic=$2" | grep -o '"broadcast_address":"[^"]*' | cut -d '"' -f 4 | sort | xargs; }
lists() { [ "$(listed_at "$1" "$2")" = "${*:3}" ]; }
# The messages wait in the channel, so the time limit ends only the consumer of a channel that has missed some.
count() { timeout --foreground 30 nsq_tail --lookupd-http-address=host1:4161 --topic="$1" --channel="$2" -n "$3" 2>/dev/null | wc -l; }

nsqd=$(type -P nsqd)
each with_nsqd
printf '%s\n' 'set = "shop"' '[topics]' 'orders = ["billing", "shipping"]' 'mails = ["send", "archive"]' >topics.toml
eventually raftlookupd apply topics.toml
each background 'nsqd --broadcast-address=host1'
all_are_connected() { [ "$(raftlookupd nsqds | grep -c '  lookupd-a, lookupd-b, lookupd-c$')" = 3 ]; }
eventually all_are_connected

# The nsqd of host1 has messages before it has any lookupd, and then connects only to the member beside it. No other member
# can repair it.
set_lookupds() { curl -sf -X PUT -d "$1" host1:4151/config/nsqlookupd_tcp_addresses >/dev/null; }
is_unlisted() { ! raftlookupd nsqds | grep '^host1' >/dev/null; }
set_lookupds '[]'
eventually is_unlisted
seq 100 | curl -sf --data-binary @- 'host1:4151/mpub?topic=mails' >/dev/null
set_lookupds '["host1:4160"]'
eventually lists host1 mails host1
for channel in send archive; do [ "$(count mails "$channel" 100)" = 100 ]; done
execute host1 grep 'repaired the channels of a topic on an nsqd nsqd=host1:4150 topic=mails' /var/raftlookupd.log >/dev/null
set_lookupds '["host1:4160", "host2:4160", "host3:4160"]'
eventually all_are_connected

for machine in host1 host2 host3; do seq 10 | curl -sf --data-binary @- "$machine:4151/mpub?topic=orders" >/dev/null; done
eventually lists host1 orders host1 host2 host3
for channel in billing shipping; do [ "$(count orders "$channel" 30)" = 30 ]; done

# nsq_tail can exit before it has finished its last messages.
for machine in host1 host2 host3; do
  for queue in 'orders&channel='{billing,shipping} 'mails&channel='{send,archive}; do
    curl -s -X POST "$machine:4151/channel/empty?topic=$queue" >/dev/null
  done
done
# Each member tries to reach each nsqd 30 seconds after it has connected. Until then, doctor also prints a note.
is_clean() { [ "$("$@" doctor --endpoints=host1:4161,host2:4161,host3:4161 2>&1)" = 'nothing is wrong: 3 members and 3 nsqds' ]; }
eventually is_clean env -i "$(type -P raftlookupd)"
eventually is_clean execute host1 raftlookupd
if grep 'cannot repair' "$world"/host*/var/raftlookupd.log; then exit 1; fi

execute host1 sh -c 'kill -KILL "$(cat /run/raftlookupd.pid)"'
for machine in host2 host3; do eventually lists "$machine" orders host1 host2 host3; done
