# A single member is enough, and starts faster than a cluster.
spawn raftlookupd
ready host1

needs nsqd
spawn nsqd --broadcast-address=127.0.0.1 --lookupd-tcp-address=127.0.0.1:4160
until curl -sf -X POST '127.0.0.1:4151/topic/create?topic=orders'; do pause; done
curl -sf -X POST '127.0.0.1:4151/channel/create?topic=orders&channel=legacy'
curl -sf --data-binary $'1\n2\n3' '127.0.0.1:4151/mpub?topic=orders'
until raftlookupd queues orders | grep 'legacy  *3' >/dev/null; do pause; done
curl -sf -X POST '127.0.0.1:4151/channel/create?topic=orders&channel=billing'

# Add a channel
enter 'set = "shop"'
echo "$text" >topics.toml
shows 'raftlookupd apply topics.toml' 'waiting for the members'
if grep warning "$output"; then exit 1; fi
curl -s '127.0.0.1:4151/stats?format=json&topic=orders' | grep '"shipping"' >/dev/null

# Retire a channel or topic
shows 'legacy --on-nsqds' 'nothing was changed, because deleting orders/legacy destroys 3 messages'
shows 'legacy --on-nsqds --force' 'nsqds changed: 1'
