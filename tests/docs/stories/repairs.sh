spawn raftlookupd --repair-channels=off
ready host1

needs nsqd
spawn nsqd --broadcast-address=127.0.0.1 --lookupd-tcp-address=127.0.0.1:4160
eventually curl -sf -X POST '127.0.0.1:4151/topic/create?topic=orders'
is_listed() { curl -s '127.0.0.1:4161/lookup?topic=orders' | grep -F '"tcp_port":4150'; }
eventually is_listed

# Create the channels with the command
from docs/topics.md enter 'set = "shop"'
echo "$text" >topics.toml
shows 'topics.toml --on-nsqds' -x 'nsqds changed: 1, unchanged: 0, left: 0'
curl -s '127.0.0.1:4151/stats?format=json&topic=orders' | grep '"shipping"' >/dev/null
