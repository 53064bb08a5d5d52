# A single member is enough, and starts faster than a cluster.
command[$host]=raftlookupd
begin
ready host1

# An nsqd is not listed
nsqd_with nsqd1 orders billing
raftlookupd tombstone orders nsqd1:4150 >"$(output)"
shows 'raftlookupd explain orders' 'nsqd1:4150 is not listed for orders: it is tombstoned for another'
