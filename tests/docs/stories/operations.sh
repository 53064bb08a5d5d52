# The machines fail, and their disks are lost.
lose() { # HOST...
  local machine
  for machine; do
    kill -KILL -- "-${group[$machine]}"
    gone "${group[$machine]}"
    rm -r "${world:?}/$machine"
  done
}

# Waits until the member on a machine has found out that it was removed.
removed() { # HOST
  local status=0
  wait "${group[$1]}" || status=$?
  [ "$status" = 77 ]
}

cluster
run 'export RAFTLOOKUPD_ENDPOINTS'
shows 'raftlookupd cluster members' 'healthy'

# Add a member
background 'cluster add d'
on host4 background '--name=d'
prints 'd (id 4) is a voter'

# Grow from a single member
on host5 background '--peer-address=0.0.0.0:4162'

# Remove a member
run 'cluster remove d'
removed host4

# Empty a data path
on host4 shows '--set-aside' "moved the member's data to"

# Replace a dead machine, under the same name
cluster
lose host2
background 'cluster replace b b'
on host5 background '--name=b'
prints 'b (id 4) is a voter and replaces b (id 2)'

# Replace a machine, under another name
cluster
background 'cluster replace b d'
on host4 background '--name=d'
removed host2

# Move a member
cluster
stop host2
mv "$world/host2" "$world/host5"
on host5 background '--name=b'
ready host5
run 'cluster move b'

# Restart all members
cluster
each run 'systemctl restart raftlookupd'
run 'cluster transfer-leader'

# The quorum is lost
lose host2 host3
stop host1
on host1 run 'raftlookupd recover --data-path=/var/lib/raftlookupd'
on host1 run '--force-new-cluster'
start host1
ready host1

# Back up
cluster
run 'raftlookupd backup raftlookupd.backup'
run 'raftlookupd backup inspect'
cluster '--backup-folder'

# Restore
lose host1 host2 host3
each run 'raftlookupd restore'
start host1 host2 host3
ready host1 host2 host3

# Why an nsqd is not listed
cluster
nsqd_with nsqd1 orders billing
raftlookupd tombstone orders nsqd1:4150 >"$(output)"
shows 'raftlookupd explain orders' 'nsqd1:4150 is not listed for orders: it is tombstoned for another'

# Tell running nsqds about members: this one cannot be reached
shows 'raftlookupd nsqds update' 'nsqd1:4150 is left out'

# What changed, and who did it
shows 'raftlookupd events' 'channel billing of orders was created by nsqd nsqd1:4150'

# Declare topics
enter 'set = "shop"'
echo "$text" >topics.toml
run 'raftlookupd apply topics.toml'
