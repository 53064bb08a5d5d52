use_machines
needs nsqlookupd nsqd nsq_tail

source "$REPOSITORY/tests/docs/machines/nsqlookupds.sh"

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
all_nsqds_are_connected() { shows 'nsqds check' -x 'every endpoint has 2 nsqds'; }
all_nsqds_are_connected

gets_no_harmful_advice() {
  raftlookupd doctor >advice 2>&1 || true
  if grep -e --broadcast-address -e 'nsqds update' advice; then exit 1; fi
}

# The check must fail for an nsqd that the first member shuts out. Both nsqds connect from one address here, so
# announce_allow stands in for tcp_allow.
shut_out_nsqd2() {
  execute host1 sed --in-place '$ a announce_allow = "10.0.0.0/8=nsqd1"' lookupd-a/raftlookupd.toml
  on host1 run 'disable --now nsqlookupd'
  eventually eval "raftlookupd nsqds | grep nsqd1:4150"
  shows 'nsqds check' -x 'nsqd2:4150 is not connected to http://host1:4161'
  if eval "$text" >/dev/null 2>&1; then exit 1; fi
  from docs/installation.md run 'scp -r'
}

for machine in host1 host2 host3; do
  # Only this nsqlookupd knows these channels.
  for topic in swapped back; do create_channels $machine:4161 $topic-$machine; done
  run 'import --from host1:4161,'
  [ $machine != host1 ] || run '--to host2:4161'
  gets_no_harmful_advice
  # The topic's first messages arrive at the worst moment of the swap.
  execute $machine systemctl stop nsqlookupd
  reaches_both_channels swapped-$machine
  [ $machine != host1 ] || shut_out_nsqd2
  on $machine run 'disable --now nsqlookupd'
  all_nsqds_are_connected
  on $machine shows not_allowed -x 'nsqlookup_connections_denied_total{interface="http",how="not_allowed"} 0'
done
each is_secure

# Finish the migration
run '--output=declared'
from docs/topics.md run 'raftlookupd apply'
from docs/installation.md run 'raftlookupd backup'
raftlookupd backup export raftlookupd.backup | grep back-host3 >/dev/null

# Swap back, with an nsqd that has only one member
curl -sf -X PUT -d '["host2:4160"]' nsqd2:4151/config/nsqlookupd_tcp_addresses >/dev/null
shows 'nsqds check' 'nsqd2:4150 is not connected to http://host1:4161'
from docs/membership.md run 'raftlookupd nsqds update --yes'
all_nsqds_are_connected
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
  all_nsqds_are_connected
done
each run 'disable --now raftlookupd'
for machine in host1 host2 host3; do reaches_both_channels back-$machine; done

touch stop
wait "$traffic"
eventually eval 'sort -nu received | cmp - published'
echo "The swaps have lost none of $((11 * $(wc -l <published) + 60)) deliveries."

# --- Swap again: a channel that was deleted meanwhile must stay deleted

post {host1:4161,host2:4161,host3:4161,nsqd2:4151}"/channel/delete?topic=back-host1&channel=second"
each run 'systemctl enable --now raftlookupd'
shows 'admin.env' -x healthy
run 'import --from host1:4161,'
[ "$(raftlookupd channels back-host1)" = first ]
