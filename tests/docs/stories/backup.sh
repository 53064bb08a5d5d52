# Back up
cluster '--backup-folder'
run 'raftlookupd backup raftlookupd.backup'
run 'raftlookupd backup verify'

# Restore
lose host1 host2 host3
each run 'raftlookupd restore'
start host1 host2 host3
ready host1 host2 host3

# Recover from a lost quorum
lose host2 host3
stop host1
on host1 shows 'raftlookupd recover --data-path=/var/lib/raftlookupd' 'last entry'
on host1 run '--force-new-cluster'
start host1
ready host1
