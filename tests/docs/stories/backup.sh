use_machines
secure_cluster
# No nsqd has this channel, so only the backup can bring it back.
eventually raftlookupd channel create orders billing

# Back up
run 'raftlookupd backup raftlookupd.backup'
run 'raftlookupd backup verify'

# Schedule backups
list_backups() { execute "$host" find /var/backups/raftlookupd -name '*.backup'; }
until [ -n "$(each list_backups)" ]; do pause; done

# Get deleted channels back
eventually raftlookupd topic delete orders
shows '--dry-run' billing
[ -z "$(raftlookupd topics)" ]
run '--topic=orders'
has_channel

# Rehearse a restore
background '--name=rehearsal'
eventually raftlookupd health --endpoint=127.0.0.1:6161 --probe=sync
[ -z "$(ss --no-header --listening --tcp not src 127.0.0.1)" ]
run 'diff <('
eventually raftlookupd topic create invoices
shows 'diff <(' '> invoices'

# Restore
lose host1 host2 host3
each boot
from docs/installation.md run 'scp -r'
each run 'install.sh'
run 'scp raftlookupd.backup'
each run 'to-restore'
each run 'systemctl enable'
healthy lookupd-{a,b,c}
has_channel
each is_secure

# Recover from a lost quorum
lose host2 host3
on host1 run 'systemctl stop'
on host1 shows 'raftlookupd recover' 'last entry'
on host1 run '--force-new-cluster'
on host1 run 'systemctl start'
on host2 boot
on host3 boot
from docs/installation.md run 'scp -r'
background 'cluster add lookupd-b'
from docs/installation.md on host2 run 'install.sh'
from docs/installation.md on host3 run 'install.sh'
eventually healthy lookupd-{a,b,c}
has_channel
start_nsqd
