background 'cargo dev'
prints 'ready: '
prints 'repairing the channels of nsqds'
until curl -sf 127.0.0.1:4161/ui >/dev/null; do pause; done
skip 'tests/run' 'runs the tests'
