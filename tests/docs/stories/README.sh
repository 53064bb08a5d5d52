export TMPDIR=$HOME/tmp
background 'cargo dev'
prints 'ready: '
prints 'it has the recommended settings'
pid=$(grep -oP 'ready: .* kill -9 \K[0-9]+' "$output")
kill() { builtin kill "${@/PID/$pid}"; }
shows 'kill -9 PID' '{"channels":["billing"],"producers":[]}'
prints 'the leader, was killed'
skip 'tests/run' 'runs the tests'

needs nsqd
background 'nsqd --data-path'
at_survivor() { curl -sf "127.0.0.1:4261$1" || curl -sf "127.0.0.1:4361$1"; }
until at_survivor /nodes | grep -F '"tcp_port":4150' >/dev/null; do pause; done
eventually at_survivor /ui
