skip 'cargo install' 'builds the program, as the tests do'
needs nsqd nsq_tail
export TMPDIR=$HOME/tmp
# A reader is slower than nsqd, which asks for a topic's channels only once it has connected.
connected() { until grep -sq 'peer info' "$output"; do pause; done; }

# Start a cluster
background 'raftlookupd dev'
prints 'ready: '
shows 'export RAFTLOOKUPD_ENDPOINTS' -x 'healthy'

# Register an nsqd
background 'nsqd --data-path'
connected
run 'channel=shipping'
shows ':4361/lookup' '["billing","shipping"],"producers":[{'

# Publish before the cluster starts
kill -- "-${groups[-1]}"
until curl -s '127.0.0.1:4361/lookup?topic=orders' | grep -F '"producers":[]' >/dev/null; do pause; done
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

# Kill the leader: its name and process id are what `raftlookupd dev` has printed.
leader=$(grep -oE 'n[1-3] is the leader' "$cluster_output" | tail -n 1 | cut -d ' ' -f 1)
pid=$(grep -E "^ +$leader " "$cluster_output" | awk '{ print $5 }')
kill() { builtin kill "${@/PID/$pid}"; }
run 'kill -9 PID'
shows 'raftlookupd lookup orders' '127.0.0.1:4150'
shows 'raftlookupd status' "$leader does not respond to the leader"
prints "raftlookupd --name=$leader"
spawn eval "$(grep -rhE "raftlookupd --name=$leader" "$world/output")"
shows 'raftlookupd status' -x 'healthy'

# Find out why an nsqd is not listed
run 'raftlookupd tombstone'
shows 'raftlookupd explain' 'it is tombstoned'
shows 'raftlookupd events' 'was tombstoned'
