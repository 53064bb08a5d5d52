export TMPDIR=$HOME/tmp
background 'cargo dev'
prints 'ready: '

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
eventually curl -sf 127.0.0.1:4151/ping
run 'curl -d hello'
# A reader waits for the repair's log line. Waiting for the listing instead lets a cluster without repairs get as far as
# the missed message.
until curl -s '127.0.0.1:4361/lookup?topic=orders' | grep -F '"tcp_port":4150' >/dev/null; do pause; done
# The consumer of a channel that has missed the message would wait forever.
nsq_tail() { timeout --foreground 30 nsq_tail "$@" || true; }
run '--channel=shipping -n 1'
[ "$(<"$output")" = $'hello\nhello' ] || { echo 'a channel has missed the message' && exit 1; }
prints 'repaired the channels of a topic on an nsqd nsqd=127.0.0.1:4150 topic=orders channels=billing,shipping'
prints 'it has the recommended settings'
eventually curl -sf 127.0.0.1:4361/ui
