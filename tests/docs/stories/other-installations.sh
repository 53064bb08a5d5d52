use_machines

skip 'systemd-sysusers' 'needs systemd and a checkout on the machine'

# A cluster from the command line
each boot
each background 'raftlookupd --name=lookupd-a'
eventually execute host1 raftlookupd status
each repairs_channels

# A single member
on host4 boot
on host4 background 'raftlookupd --data-path'
on host4 eventually repairs_channels

skip 'docker run' 'needs Docker'
skip 'docker compose up' 'needs Docker; see tests/scripts/compose'
skip 'docker compose down' 'needs Docker; see tests/scripts/compose'
