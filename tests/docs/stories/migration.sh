run 'OLD=http://old1'
needs nsqlookupd nsqd
export TMPDIR=$HOME/tmp
background 'nsqlookupd --broadcast-address'
# An nsqd that finds no nsqlookupd tries again only after 15 seconds.
prints 'TCP: listening on'
background '--tcp-address=127.0.0.1:4150'
background '--tcp-address=127.0.0.1:4250'
run 'OLD=http://127.0.0.1'
for port in 4151 4251 4161; do
  until curl -sf "127.0.0.1:$port/ping" >/dev/null; do pause; done
done
run 'topic=invoices'

background 'raftlookupd dev --base-port=5160'
prints 'ready: '
run 'raftlookupd status'
run '"[$OLD_TCP,$NEW_TCP]"'
shows 'raftlookupd nsqds' '127.0.0.1:4250'
shows 'raftlookupd import --from $OLD' 'imported: '
shows '--output=declared' 'invoices = ["monthly"]'
run 'raftlookupd apply'
until curl -s 127.0.0.1:5161/pinned | grep -F '"monthly"' >/dev/null; do pause; done
run 'raftlookupd diff'
run '"[$NEW_TCP]"'
shows '$url/nodes' '"producers":[]'

# Back again: step 2, and the import in the other direction.
run '"[$OLD_TCP,$NEW_TCP]"'
run 'import --from $(echo $NEW'
