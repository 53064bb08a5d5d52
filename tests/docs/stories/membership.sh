use_machines
secure_cluster
start_nsqd

has_stopped() { ! execute "$host" systemctl is-active raftlookupd; }
nsqd_has_all_members() { nsqd_is_connected_to 'lookupd-a, \(lookupd-b, lookupd-c\|lookupd-c, lookupd-b\)'; }

# Replace a member: an empty machine takes the name and address, and nothing else changes.
lose host2
on host2 boot
run 'scp -rp cluster/lookupd-b host2:'
on host2 run 'lookupd-b/install.sh'
has_new_id() { raftlookupd cluster members | grep -E '^4 +lookupd-b' >/dev/null; }
eventually has_new_id
healthy lookupd-{a,b,c}
on host2 is_secure
curl -s 'host2:4161/channels?topic=orders' | grep billing >/dev/null
eventually nsqd_has_all_members

# Give the nsqds all members first
if type -P nsqd >/dev/null; then
  curl -sf -X PUT -d '["host2:4160"]' nsqd1:4151/config/nsqlookupd_tcp_addresses >/dev/null
  eventually nsqd_is_connected_to lookupd-b
fi
run 'raftlookupd nsqds update --yes'
eventually nsqd_has_all_members

# Add a member
on host4 boot
run '--add lookupd-d=host4'
background 'cluster add lookupd-d'
on host4 run 'lookupd-d/install.sh'
prints 'lookupd-d (id 5) is a voter'
on host4 is_secure

# Remove a member, and empty its data path
run 'cluster remove lookupd-d'
on host4 eventually has_stopped
on host4 shows '--set-aside' "moved the member's data to"
rm -r cluster/lookupd-d
lose host4

# Replace a member at a new address
lose host2
on host5 boot
run '--replace lookupd-b=host5'
background 'cluster replace lookupd-b lookupd-b'
on host5 run 'lookupd-b/install.sh'
prints 'is a voter and replaces lookupd-b (id 4)'
on host5 is_secure

# Update the addresses
from docs/operations.md run 'admin.env'
healthy lookupd-{a,b,c}
run 'raftlookupd nsqds update --replace'
eventually nsqd_has_all_members
if type -P nsqd >/dev/null; then
  [ "$(curl -s nsqd1:4151/config/nsqlookupd_tcp_addresses | grep -o 'host[0-9]' | sort | xargs)" = 'host1 host3 host5' ]
fi
install_new_list() {
  scp "cluster/$name" "$host:"
  from docs/security.md shows 'sh lookupd-a/install.sh' 'until you restart it'
  from docs/operations.md run 'systemctl restart'
  from docs/operations.md run 'raftlookupd health --probe=sync'
}
on host1 install_new_list
on host3 install_new_list
eventually raftlookupd doctor

# Move a member: lookupd-b goes back to host2
run 'cluster move lookupd-b'
on host2 boot
raftlookupd init cluster --replace lookupd-b=host2 >/dev/null
scp cluster/lookupd-b host2:
execute host5 systemctl disable --now raftlookupd 2>/dev/null
execute host5 tar --create --directory /var/lib raftlookupd | execute host2 tar --extract --directory /var/lib
on host2 run 'lookupd-b/install.sh'
from docs/operations.md run 'admin.env'
from docs/operations.md shows 'raftlookupd status' host2:4162
healthy lookupd-{a,b,c}

# Replace a member that is still running
on host4 boot
run '--add lookupd-d=host4'
spawn raftlookupd cluster replace lookupd-b lookupd-d host4:4162
on host4 run 'lookupd-d/install.sh'
on host2 eventually has_stopped
healthy lookupd-{a,c,d}

# Grow from a single member
lose host5
on host5 boot
on host5 install_secret
on host5 background '--peer-address=0.0.0.0:4162'
eventually execute host5 raftlookupd status
