use_machines

# Debian package
secure_cluster
start_nsqd
each is_secure
repairs_channels() { curl -s "$host:4161/metrics" | grep -x 'nsqlookup_channel_repair_info{setting="on"} 1' >/dev/null; }
each repairs_channels
eventually raftlookupd doctor

skip 'systemd-sysusers' 'needs systemd and a checkout on the machine'

# A cluster from the command line
lose host1 host2 host3
each boot
each background 'raftlookupd --name=a'
eventually execute host1 raftlookupd status
each repairs_channels

# A single member
on host4 boot
on host4 background 'raftlookupd --data-path'
on host4 eventually repairs_channels

skip 'docker run' 'needs Docker'
skip 'docker compose up' 'needs Docker; see tests/scripts/compose'
skip 'docker compose kill' 'needs Docker; see tests/scripts/compose'
