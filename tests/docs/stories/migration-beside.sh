use_machines
needs nsqlookupd nsqd
source "$REPOSITORY/tests/docs/machines/nsqlookupds.sh"
create_channels nsqd1:4151 orders

run 'OLD=http://host1'

migrate_and_go_back() { # TOPIC
  create_channels host2:4161 "$1"
  run '"[$OLD_TCP,$NEW_TCP]"'
  shows 'nsqds check' -x 'every endpoint has 2 nsqds'
  shows 'raftlookupd import --from $OLD' "+ channel $1/second"
  shows 'raftlookupd diff' 'no differences'
  run '"[$NEW_TCP]"'
  shows '$url/nodes' '"producers":[]'

  # Go back to the old machines
  eventually raftlookupd channel create "$1" monthly
  run '"[$OLD_TCP,$NEW_TCP]"'
  run '--to $url'
  shows 'raftlookupd diff' 'no differences'
  for nsqd in $NSQDS; do curl -sf -X PUT -d "[$OLD_TCP]" "$nsqd/config/nsqlookupd_tcp_addresses" >/dev/null; done
}

# The README's cluster
each install_secret
each background '--tcp-address=0.0.0.0:5160'
shows 'export RAFTLOOKUPD_ENDPOINTS' -x healthy
migrate_and_go_back invoices
each stop_foreground_member
empty_data_path() { execute "$host" find /var/lib/raftlookupd -mindepth 1 -delete; }
each empty_data_path

# A cluster with TLS and tokens
run '--base-port=5160'
from docs/installation.md run 'scp -r'
from docs/installation.md each run 'install.sh'
from docs/installation.md shows 'admin.env' -x healthy
eventually execute host1 env RAFTLOOKUPD_ENDPOINTS=127.0.0.1:5161 raftlookupd status
migrate_and_go_back reports
