use_machines

skip 'systemd-sysusers' 'needs systemd and a checkout on the machine'

# A cluster from the command line
each boot
each install_secret
each from README.md background '--initial-cluster'
eventually execute host1 raftlookupd status
each repairs_channels
