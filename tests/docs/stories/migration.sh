run 'OLD=http://old1'
needs nsqlookupd nsqd
export TMPDIR=$HOME/tmp
launch() { spawn eval "$*"; }

# An nsqlookupd and two nsqds. Both nsqds have `orders`, and only the nsqlookupd knows `invoices`.
OLD=http://127.0.0.1:4161
NEW=http://127.0.0.1:5161,http://127.0.0.1:5261,http://127.0.0.1:5361
OLD_TCP='"127.0.0.1:4160"'
NEW_TCP='"127.0.0.1:5160","127.0.0.1:5260","127.0.0.1:5360"'
NSQDS='http://127.0.0.1:4151 http://127.0.0.1:4251'
launch nsqlookupd --broadcast-address=127.0.0.1
# An nsqd that finds no nsqlookupd tries again only after 15 seconds.
prints 'TCP: listening on'
for port in 4150 4250; do
  launch nsqd --data-path="$(mktemp -d)" --broadcast-address=127.0.0.1 --lookupd-tcp-address=127.0.0.1:4160 \
    --tcp-address=127.0.0.1:$port --http-address=127.0.0.1:$((port + 1))
done
for nsqd in $NSQDS; do
  until curl -sf -X POST "$nsqd/topic/create?topic=orders"; do pause; done
  curl -sf -X POST "$nsqd/channel/create?topic=orders&channel=billing"
done
until curl -sf -X POST "$OLD/channel/create?topic=invoices&channel=monthly"; do pause; done

launch raftlookupd dev --base-port=5160
prints 'ready: '
run 'raftlookupd status'
run '"[$OLD_TCP,$NEW_TCP]"'
shows 'raftlookupd nsqds' '127.0.0.1:4250'
shows 'raftlookupd import --from $OLD' 'imported: '
run '--output=declared'
run 'raftlookupd apply'
until curl -s 127.0.0.1:5161/pinned | grep -F '"monthly"' >/dev/null; do pause; done
run 'raftlookupd diff'
run '"[$NEW_TCP]"'
shows '$url/nodes' '"producers":[]'

# Back again: step 2, and the import in the other direction.
run '"[$OLD_TCP,$NEW_TCP]"'
run 'import --from $(echo $NEW'
raftlookupd diff --from $OLD --to $NEW >"$(output)"
