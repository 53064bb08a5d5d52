use_machines
secure_cluster
start_nsqd

# Check the cluster
run 'export RAFTLOOKUPD_ENDPOINTS'
shows 'raftlookupd status' -x 'healthy'
run 'admin.env'
execute host1 raftlookupd health --endpoint=localhost:4161 >/dev/null

# Restart all members. A mistyped key stops the procedure before it opens the cluster to everybody.
execute host1 sed --in-place=.good s/^auth_file/auth-file/ /etc/raftlookupd.toml
on host1 shows 'systemctl restart' 'auth_file'
on host1 is_secure
execute host1 mv /etc/raftlookupd.toml.good /etc/raftlookupd.toml

restart() {
  run 'systemctl restart'
  run 'raftlookupd health --probe=sync'
  nsqd_is_connected_to 'lookupd-a, lookupd-b, lookupd-c'
}
each restart
run 'cluster transfer-leader'

# What changed, and who did it
shows 'raftlookupd events' 'channel billing of orders was created by'

# Without its last line, the wait also ends while a member is dead.
execute host3 systemctl stop raftlookupd
until grep -w unreachable <(raftlookupd status) >/dev/null; do pause; done
eventually nsqd_is_connected_to 'lookupd-a, lookupd-b'
on host1 run 'systemctl restart'
enter 'raftlookupd health --probe=sync'
execute host1 bash -ec "$(sed '$d' <<<"$text")" >"$output" 2>&1
nsqd_is_connected_to 'lookupd-a, lookupd-b'
