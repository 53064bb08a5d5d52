# Check the cluster
cluster
run 'export RAFTLOOKUPD_ENDPOINTS'
shows 'raftlookupd status' -x 'healthy'

# Restart all members
each run 'systemctl restart raftlookupd'
run 'cluster transfer-leader'

# What changed, and who did it
nsqd_with nsqd1 orders billing
shows 'raftlookupd events' 'channel billing of orders was created by nsqd nsqd1:4150'
