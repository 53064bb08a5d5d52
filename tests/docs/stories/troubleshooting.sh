cluster

# An nsqd is not listed
nsqd_with nsqd1 orders billing
raftlookupd tombstone orders nsqd1:4150 >"$(output)"
shows 'raftlookupd explain orders' 'nsqd1:4150 is not listed for orders: it is tombstoned for another'

# Consumers cannot reach an nsqd: this one listens nowhere
shows 'raftlookupd doctor' 'nsqd1:4150: '

# Members have different registries
run 'raftlookupd backup --stale'
