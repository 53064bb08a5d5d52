export TMPDIR=$HOME/tmp
background 'cargo dev'
prints 'ready: '
prints 'one of 3 members, replicated'
cluster_output=$output

# Try it
ln -s "$REPOSITORY/docs" docs
background 'imitate-nsqd.sh'
listing='{"channels":["billing"],"producers":[{'
shows '4261/lookup' "$listing"
response=$(<"$output")
pid=$(grep -oE 'to kill it: kill -9 [0-9]+' "$cluster_output" | tail -n 1 | grep -oE '[0-9]+$')
kill() { builtin kill "${@/PID/$pid}"; }
run 'kill -9 PID'
unset -f kill
grep -F "${response##*$'\n'}" "$output" >/dev/null || { echo 'the response has changed' && exit 1; }

stop_all
background 'cargo dev'
shows '/channels' '{"channels":["billing"]}'
eventually curl -sf 127.0.0.1:4161/ui
stop_all

if type -P nsqd >/dev/null; then
  rm -r raftlookupd-data-dev
  background 'cargo dev'
  eventually curl -sf '127.0.0.1:4161/readyz?sync'
  # On a busy machine, the nsqd can need more than the block's second.
  sleep() { until curl -sf 127.0.0.1:4151/ping; do command sleep 0.05; done; }
  background 'nsqd --data-path'
  unset -f sleep
  shows '4261/lookup' "$listing"
  stop_all
else
  skip 'nsqd --data-path' 'needs nsqd'
fi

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
needs nsqd
background 'nsqd --lookupd-tcp-address'
is_connected_to_all() { raftlookupd nsqds | grep -E '(127\.0\.0\.[123](, |$)){3}' >/dev/null; }
eventually is_connected_to_all
