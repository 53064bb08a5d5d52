use_machines
needs nsqd nsq_tail to_nsq haproxy jq socat

# host1 and host2 stand for containers, and this machine for their host. HAProxy stands for Docker's published ports.
each boot
for machine in host1 host2; do
  execute $machine install /dev/stdin /usr/local/bin/nsqd < <(cat "$(type -P nsqd)")
  execute $machine tee --append /etc/hosts <<<'10.0.0.1 nsqd lookupd-a' >/dev/null
done
cat >ports.cfg <<END
defaults
  timeout connect 1s
  timeout client 90s
  timeout server 90s
$(printf 'listen %s\n  bind %s\n  server container %s\n' \
  nsqd-tcp 127.0.0.1:4150 host1:4150 nsqd-http 127.0.0.1:4151 host1:4151 lookups 127.0.0.1:4161 host1:4161 \
  remapped-tcp 10.0.0.100:14150 host2:4150 remapped-http 10.0.0.100:14151 host2:4151)
END
spawn haproxy -f ports.cfg

enter 'repair_allow'
execute host1 tee member.toml <<<"$text" >/dev/null
spawn execute host1 raftlookupd --config=member.toml --broadcast-address=host1
export RAFTLOOKUPD_ENDPOINTS=host1:4161
eventually raftlookupd status

publish() { curl -sf --data "$3" "$1/pub?topic=$2"; } # ADDRESS TOPIC MESSAGE
lists() { raftlookupd lookup "$1" | grep -F "$2"; }   # TOPIC NSQD

# Use one name on both sides
enter 'image: nsqio/nsq'
read -ra command < <(sed -n 's#.*command: /##p' <<<"$text")
# The working directory stands for the volume.
spawn execute host1 "${command[@]/#--data-path=*/--data-path=.}"
eventually publish 127.0.0.1:4151 orders hello
eventually lists orders nsqd:4150
if raftlookupd queues >/dev/null 2>&1; then exit 1; fi
sudo() { "$@"; }
run '/etc/hosts'
shows '--topic=orders' -x hello
eventually raftlookupd queues

# Announce the outside address. Only a repair can give the existing topic its new channel.
on host2 background '--broadcast-http-port'
eventually publish 10.0.0.100:14151 remapped hello
eventually lists remapped 10.0.0.100:14150
raftlookupd apply - <<<'{"set": "recipes", "topics": {"remapped": ["billing"], "events": ["first", "second"]}}' >/dev/null 2>&1
eventually eval "curl -s 'host2:4151/stats?format=json' | grep billing"

# Rewrite the lookups
if type -P nginx >/dev/null; then
  enter 'sub_filter'
  echo "daemon off; pid nginx.pid; events {} http { access_log off; $text }" >nginx.conf
  spawn nginx -p "$PWD" -c "$PWD/nginx.conf" -e stderr
  eventually eval "curl -s '127.0.0.1:4181/lookup?topic=orders' | jq -r '.producers[].broadcast_address' | grep -x 127.0.0.1"
else
  echo "SKIPPED: install nginx, which a part of $PAGE needs"
fi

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
