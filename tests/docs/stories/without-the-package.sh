use_machines

skip 'systemd-sysusers' 'needs systemd and a checkout on the machine'

# A cluster from the command line
each boot
each install_secret
each from README.md background '--initial-cluster'
eventually execute host1 raftlookupd status
each repairs_channels

# Add tokens to that cluster
eventually raftlookupd channel create orders billing --endpoints=host1:4161
run 'raftlookupd init'
become_service() {
  stop_foreground_member
  run 'install.sh'
  eventually curl -sf "$host:4161/readyz"
}
each become_service
from docs/installation.md shows 'admin.env' -x healthy
healthy host{1,2,3}
each is_secure
has_channel
