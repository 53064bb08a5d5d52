use_machines
needs nsqlookupd nsqd nsq_tail

install_nsqlookupd() {
  execute "$host" install /dev/stdin /usr/local/bin/nsqlookupd < <(cat "$(type -P nsqlookupd)")
  execute "$host" tee /etc/systemd/system/nsqlookupd.service >/dev/null <<END
[Service]
User=nobody
ExecStart=/usr/local/bin/nsqlookupd --broadcast-address=$host
[Install]
WantedBy=multi-user.target
END
  execute "$host" systemctl enable --now nsqlookupd 2>/dev/null
  eventually curl -sf "$host:4161/ping"
}

lists_both_nsqds() { [ "$(curl -s "$host:4161/nodes" | grep -o '"nsqd[12]"' | wc -l)" = 2 ]; }
post() { curl -sSf -X POST "$@" >/dev/null; }

each boot
each install_nsqlookupd
for nsqd in nsqd1 nsqd2; do
  mkdir $nsqd
  spawn nsqd --data-path=$nsqd --broadcast-address=$nsqd --tcp-address=$nsqd:4150 --http-address=$nsqd:4151 \
    --lookupd-tcp-address=host{1,2,3}:4160
done
each eventually lists_both_nsqds

# --- Traffic

consume() { # TOPIC CHANNEL [FLAG...]
  timeout "$DEADLINE" nsq_tail --topic="$1" --channel="$2" --lookupd-http-address=host{1,2,3}:4161 \
    --consumer-opt=lookupd_poll_interval,500ms "${@:3}" 2>/dev/null
}

# Publishes to a topic that is new to nsqd2. The second consumer gets the messages only if a lookupd has named its channel.
reaches_both_channels() { # TOPIC
  post "nsqd2:4151/mpub?topic=$1" --data-binary "$(seq 5)"
  curl -s "nsqd2:4151/stats?format=json&topic=$1" | grep '"first".*"second"' >/dev/null
  for channel in first second; do [ "$(consume "$1" $channel -n 5 | sort)" = "$(seq 5)" ]; done
}

create_channels() { # ADDRESS TOPIC
  post "$1/topic/create?topic=$2" "$1/channel/create?topic=$2&channel="{first,second}
}

traffic() {
  local round=0
  until [ -e stop ]; do
    round=$((round + 1))
    create_channels nsqd1:4151 "topic$round"
    # nsqd registers in the background, and one lookupd may be down.
    until [ "$(curl -s -w '\n' host{1,2,3}":4161/channels?topic=topic$round" | grep first | grep -c second)" -ge 2 ]; do pause; done
    reaches_both_channels "topic$round"
    post 'nsqd1:4151/pub?topic=orders' --data "$round"
    echo "$round" >>published
    sleep 0.5
  done
}

spawn eval 'consume orders billing >received'
spawn traffic
traffic=$!
eventually test -s received

# --- Swap in place

from docs/installation.md run 'raftlookupd init'
from docs/installation.md run 'scp -r'
each run 'systemctl enable --now raftlookupd'
shows 'admin.env' -x healthy

connected=
for machine in host1 host2 host3; do
  # Only this nsqlookupd knows these channels.
  for topic in swapped back; do create_channels $machine:4161 $topic-$machine; done
  run 'import --from host1:4161,'
  [ -n "$connected" ] || run '--to host2:4161'
  # The topic's first messages arrive at the worst moment of the swap.
  execute $machine systemctl stop nsqlookupd
  reaches_both_channels swapped-$machine
  on $machine run 'disable --now nsqlookupd'
  connected+=${connected:+, }${member_on[$machine]}
  for nsqd in nsqd1 nsqd2; do shows 'status && raftlookupd nsqds' "$nsqd:4150  $(nsqd --version | grep -oP ' v\K\S+')    $connected"; done
done
each is_secure

# Finish the migration
run '--output=declared'
run 'raftlookupd apply'
raftlookupd backup export raftlookupd.backup | grep back-host3 >/dev/null

# Swap back
for_machine() { # HOST BLOCK
  enter "$2"
  eval "${text//host1/$1}" >"$output" 2>&1
}
for machine in host3 host1 host2; do
  on $machine run 'enable --now nsqlookupd'
  # The way back must not depend on a healthy cluster.
  [ $machine != host3 ] || execute host3 systemctl stop raftlookupd
  eventually raftlookupd health --endpoint=https://host2:4163 --probe=sync
  for_machine $machine '--to host1:4161'
  curl -s "$machine:4161/channels?topic=back-host1" | grep second >/dev/null
  on $machine eventually lists_both_nsqds
  for_machine $machine 'raftlookupd nodes'
done
each run 'disable --now raftlookupd'
for machine in host1 host2 host3; do reaches_both_channels back-$machine; done

touch stop
wait "$traffic"
eventually eval 'sort -nu received | cmp - published'
echo "The swaps have lost none of $((11 * $(wc -l <published) + 60)) deliveries."

# --- Migrate beside the nsqlookupds

from docs/membership.md each run '--set-aside'
rm -r cluster
run 'OLD=http://host1'
create_channels host2:4161 invoices
run '--base-port=5160'
from docs/installation.md run 'scp -r'
from docs/installation.md each run 'install.sh'
from docs/installation.md shows 'admin.env' -x healthy
on host1 shows 'ENDPOINTS=127.0.0.1:5161' -x healthy
run '"[$OLD_TCP,$NEW_TCP]"'
shows 'raftlookupd nsqds' 'nsqd2:4150'
shows 'raftlookupd import --from $OLD' '+ channel invoices/second'
shows 'raftlookupd diff' 'no differences'
run '"[$NEW_TCP]"'
shows '$url/nodes' '"producers":[]'

# Rolling back
eventually raftlookupd channel create reports monthly
run '"[$OLD_TCP,$NEW_TCP]"'
run '--to $url'
shows 'raftlookupd diff' 'no differences'
