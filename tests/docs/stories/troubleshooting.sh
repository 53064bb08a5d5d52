cluster

# An nsqd is not listed
nsqd_with nsqd1 orders billing
raftlookupd tombstone orders nsqd1:4150 >"$(output)"
shows 'raftlookupd explain orders' 'nsqd1:4150 is not listed for orders: it is tombstoned for another'

# Consumers cannot reach an nsqd: this one listens nowhere
shows 'raftlookupd doctor' 'nsqd1:4150: '

# Check the channels. The command cannot count the messages of the nsqd above.
exec {socket}>&-
if type -P nsqd >/dev/null; then
  spawn nsqd --broadcast-address=127.0.0.1 --lookupd-tcp-address=127.0.0.1:4160
  eventually curl -sf -X POST '127.0.0.1:4151/topic/create?topic=orders'
  curl -sf --data-binary $'1\n2\n3' '127.0.0.1:4151/mpub?topic=orders' >/dev/null
  shows 'raftlookupd queues orders' -x 'messages: 3, nsqds: 1'
else
  skip 'raftlookupd queues orders' 'needs nsqd'
fi

# Members have different registries
stop_all
rm -r "$world"/host[1-3]
use_machines
secure_cluster
eventually raftlookupd topic create orders
eventually raftlookupd topic delete orders
run 'raftlookupd backup --stale'
cat host1.events host2.events | grep -F delete
