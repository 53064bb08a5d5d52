export TMPDIR=$HOME/tmp
background 'cargo dev'
prints 'ready: '
prints 'one of 3 members, replicated'
pid=$(awk '$1 == "n1" && $2 == "127.0.0.1:4160" { print $5; exit }' "$output")

# Try it
needs nsqd
background 'nsqd --data-path'
# A reader is slower than the nsqd's start, and than its registration.
prints 'peer info'
run '/topic/create'
listing='{"channels":["billing"],"producers":[{'
shows '4261/lookup' "$listing"
# The members learn each other's V1 addresses within two seconds, which a reader needs too.
knows_n1() { curl -sf "127.0.0.1:$1/cluster/members" | grep -F '"127.0.0.1:4160"'; }
eventually knows_n1 4261
eventually knows_n1 4361
kill() { builtin kill "${@/PID/$pid}"; }
run 'kill -9 PID'
unset -f kill
grep -F '{"channels":[],"producers":[{' "$output" >/dev/null || { echo 'no member has adopted the nsqd' && exit 1; }

stop_all
background 'cargo dev'
shows '/channels' '{"channels":["billing"]}'
eventually curl -sf 127.0.0.1:4161/ui
stop_all

# Run it on three machines
run 'openssl rand'
start_member() {
  cp raftlookupd.secret "$world/$host/etc/"
  # These machines share their host name.
  RAFTLOOKUPD_NAME=$address RAFTLOOKUPD_BROADCAST_ADDRESS=$address background '--initial-cluster'
}
each start_member
ready host1 host2 host3
has_checked_all() { raftlookupd doctor | grep -F 'checked 3 members' >/dev/null; }
eventually has_checked_all
background 'nsqd --lookupd-tcp-address'
is_connected_to_all() { raftlookupd nsqds | grep -E '(127\.0\.0\.[123](, |$)){3}' >/dev/null; }
eventually is_connected_to_all
