run 'OLD=http://old1'
needs nsqlookupd nsqd
background 'nsqlookupd --broadcast-address'
background '--data-path=/tmp/nsqd1'
background '--data-path=/tmp/nsqd2'
run 'OLD=http://127.0.0.1'

# A topic and a channel that an nsqd has, and a topic that only the old nsqlookupd knows.
post() { until curl -sf -X POST "127.0.0.1:$1" >/dev/null; do pause; done; }
post '4151/topic/create?topic=orders'
post '4151/channel/create?topic=orders&channel=billing'
post '4161/topic/create?topic=archive'

background 'raftlookupd dev --base-port=5160'
prints 'ready: '
run 'raftlookupd status'
run '"[$OLD_TCP,$NEW_TCP]"'
shows 'raftlookupd import --from $OLD' '+ topic archive'
shows 'raftlookupd diff --from $OLD --to $NEW; echo' -x 0
run '"[$NEW_TCP]"'
shows '$url/nodes' '"producers":[]'

# Back again: step 2, and the import in the other direction.
run '"[$OLD_TCP,$NEW_TCP]"'
run 'import --from $(echo $NEW'
