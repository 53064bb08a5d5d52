# Waits until the member on a machine has found out that it was removed.
removed() { # HOST
  local status=0
  wait "${group[$1]}" || status=$?
  [ "$status" = 77 ]
}

cluster
export RAFTLOOKUPD_ENDPOINTS=127.0.0.1:4161,127.0.0.2:4161,127.0.0.3:4161

# Add a member
background 'cluster add d'
on host4 background '--name=d'
prints 'd (id 4) is a voter'

# Grow from a single member
on host5 background '--peer-address=0.0.0.0:4162'

# Remove a member
run 'cluster remove d'
removed host4

# Tell running nsqds about members: this one cannot be reached
nsqd_with nsqd1 orders billing
shows 'raftlookupd nsqds update' 'skipping nsqd1:4150'

# Empty a data path
on host4 shows '--set-aside' "moved the member's data to"

# Replace a member
cluster
lose host2
background 'cluster replace b b'
on host5 background '--name=b'
prints 'b (id 4) is a voter and replaces b (id 2)'

# Replace a member that is still running
cluster
command[$host]=$(here <<<'raftlookupd cluster replace b d host4:4162')
begin
on host4 background '--name=d'
removed host2

# Move a member
cluster
stop host2
mv "$world/host2" "$world/host5"
on host5 background '--name=b'
ready host5
run 'cluster move b'
