cluster

# An nsqd is not listed
nsqd_with nsqd1 orders billing
raftlookupd tombstone orders nsqd1:4150 >"$(output)"
shows 'raftlookupd explain orders' 'nsqd1:4150 is not listed for orders: it is tombstoned for another'

# Consumers cannot reach an nsqd: this one listens nowhere
shows 'raftlookupd doctor' 'nsqd1:4150: '

# Members have different registries
stop_all
rm -r "$world"/host[1-3]
use_machines
secure_cluster
eventually raftlookupd topic create orders
eventually raftlookupd topic delete orders
run 'raftlookupd backup --stale'
if grep -F unencrypted "$output"; then exit 1; fi
cat host1.events host2.events | grep -F delete
