use_machines
needs nsqd nsq_tail to_nsq haproxy jq socat

each boot
spawn execute host1 raftlookupd --broadcast-address=host1
export RAFTLOOKUPD_ENDPOINTS=host1:4161
eventually raftlookupd status

publish() { curl -sf --data "$3" "$1/pub?topic=$2"; } # ADDRESS TOPIC MESSAGE
lists() { raftlookupd lookup "$1" | grep -F "$2"; }   # TOPIC NSQD

raftlookupd apply - <<<'{"set": "recipes", "topics": {"events": ["first", "second"]}}' >/dev/null 2>&1

# Let publishers find an nsqd. host3 is the load balancer.
for nsqd in nsqd2 nsqd1; do
  mkdir $nsqd
  spawn nsqd --data-path=$nsqd --broadcast-address=$nsqd --tcp-address=$nsqd:4150 --http-address=$nsqd:4151 \
    --lookupd-tcp-address=host1:4160
  nsqd1_group=$!
  shows 'host1:4161/nodes' -x $nsqd:4150
done
echo '10.0.0.3 balancer' >>/etc/hosts
enter 'listen publishers'
execute host3 tee haproxy.cfg <<<"$text" >/dev/null
execute host3 mkdir /run/haproxy
spawn execute host3 haproxy -f haproxy.cfg
eventually execute host3 test -S /run/haproxy/admin.sock
run 'to_nsq'

# Get the first message sooner
background 'lookupd_poll_interval'
prints 'TOPIC_NOT_FOUND'
publish nsqd2:4151 invoices 'first invoice' >/dev/null
prints 'first invoice'

# Retire an nsqd. Each nsqd has a publisher that stays connected, and nsqd1 also has a deferred message.
for first in 1 101; do
  spawn eval "{ seq $first $((first + 99)); sleep $DEADLINE; } | to_nsq --topic=events --nsqd-tcp-address=balancer:4150"
done
eventually eval "raftlookupd queues events | grep -x 'messages: 402, nsqds: .*'"
publish nsqd1:4151 'events&defer=5000' deferred >/dev/null
shows '{complete, messages' '"publishers":1,'
on host3 run 'state drain'
for channel in first second; do
  spawn eval "nsq_tail --topic=events --channel=$channel --lookupd-http-address=host1:4161 >$channel"
done
run 'received_if_idle'
kill -- "-$nsqd1_group"
eventually eval '! lists events nsqd1:4150'
run 'to_nsq'
has_all_messages() { [ "$(sort "$1")" = "$({ seq 200; printf '%s\n' hello hello deferred; } | sort)" ]; }
for channel in first second; do eventually has_all_messages $channel; done
