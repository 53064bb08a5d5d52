export TMPDIR=$HOME/tmp
background 'cargo dev'
prints 'ready: '
prints 'it has the recommended settings'

# Try it
pid=$(awk '$1 == "n1" && $2 == "127.0.0.1:4160" { print $5; exit }' "$output")
kill() { builtin kill "${@/PID/$pid}"; }
run 'kill -9 PID'
prints 'was killed'
# A reader is slower than the election, and than the nsqd's start.
ready_at() { curl -sf "127.0.0.1:$1/readyz?sync"; }
for port in 4261 4361; do eventually ready_at $port; done

needs nsqd nsq_tail
background 'nsqd --data-path'
prints 'peer info'
# The first nsq_tail would look again only after a minute, so it waits for the listing here.
nsq_tail() {
  until curl -s '127.0.0.1:4361/lookup?topic=orders' | grep -F '"tcp_port":4150' >/dev/null; do pause; done
  command nsq_tail "$@"
}
background 'curl -d hello'
until [ "$(grep -sc 'hello$' "$output")" = 2 ]; do pause; done
eventually curl -sf 127.0.0.1:4361/ui
