use_machines
needs nsqlookupd nsqd
source "$REPOSITORY/tests/docs/machines/nsqlookupds.sh"
create_channels nsqd1:4151 orders

run 'OLD=http://host1'
create_channels host2:4161 invoices
run '--base-port=5160'
from docs/installation.md run 'scp -r'
from docs/installation.md each run 'install.sh'
from docs/installation.md shows 'admin.env' -x healthy
on host1 shows 'ENDPOINTS=127.0.0.1:5161' -x healthy
run '"[$OLD_TCP,$NEW_TCP]"'
shows 'nsqds check' -x 'every endpoint has 2 nsqds'
shows 'raftlookupd import --from $OLD' '+ channel invoices/second'
shows 'raftlookupd diff' 'no differences'
run '"[$NEW_TCP]"'
shows '$url/nodes' '"producers":[]'

# Go back to the old machines
eventually raftlookupd channel create reports monthly
run '"[$OLD_TCP,$NEW_TCP]"'
run '--to $url'
shows 'raftlookupd diff' 'no differences'
