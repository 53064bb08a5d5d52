use_machines

# Debian package
secure_cluster
start_nsqd
each is_secure
eventually raftlookupd doctor

skip 'systemd-sysusers' 'needs systemd and a checkout on the machine'

# A cluster from the command line
lose host1 host2 host3
each boot
each background 'raftlookupd --name=a'
eventually execute host1 raftlookupd status

skip 'docker run' 'needs Docker'
skip 'docker compose up' 'needs Docker; see tests/compose'
skip 'docker compose kill' 'needs Docker; see tests/compose'
