skip 'cargo install' 'builds the program, as the tests do'
needs nsqd nsq_tail
export TMPDIR=$HOME/tmp

# Start a cluster
background 'raftlookupd dev'
prints 'ready: '
run 'export RAFTLOOKUPD_ENDPOINTS'

# Publish before the cluster starts
stop_all
background 'nsqd --data-path'
shows 'order 1' 'OK'
background 'raftlookupd dev'
cluster_output=$output
prints 'repaired the channels of a topic on an nsqd nsqd=127.0.0.1:4150 topic=orders channels=billing,shipping'
# nsq_tail would look again only after a minute.
until curl -s '127.0.0.1:4161/lookup?topic=orders' | grep -F '"tcp_port":4150' >/dev/null; do pause; done
background '--channel=shipping -n 1'
until [ "$(grep -scx 'order 1' "$output")" = 2 ]; do pause; done

# Add and retire a channel
shows 'raftlookupd apply -' 'the members have created the channels'
shows 'raftlookupd queues' '1/1    yes       no consumer on 1 nsqd'
run 'raftlookupd channel delete'

# Lose the nsqd's only member. The members learn each other's V1 addresses within two seconds, which a reader needs too.
knows_n1() { curl -sf "127.0.0.1:$1/cluster/members" | grep -F '"127.0.0.1:4160"'; }
eventually knows_n1 4261
eventually knows_n1 4361
pid=$(awk '$1 == "n1" && $2 == "127.0.0.1:4160" { print $5; exit }' "$cluster_output")
kill() { builtin kill "${@/PID/$pid}"; }
run 'kill -9 PID'
unset -f kill
shows 'raftlookupd status' 'start n1 at'
prints 'adopted an nsqd'
shows 'raftlookupd lookup invoices' '127.0.0.1:4150'
prints 'raftlookupd --name=n1'
spawn eval "$(grep -rhE 'raftlookupd --name=n1' "$world/output")"
prints "withdrew this member's address"
shows 'raftlookupd status' -x 'healthy'

# Find out why an nsqd is not listed
run 'raftlookupd tombstone'
shows 'raftlookupd explain' 'it is tombstoned'
shows 'raftlookupd events' 'was tombstoned'
