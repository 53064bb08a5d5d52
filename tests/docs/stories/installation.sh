use_machines
skip 'deploy/release/build' 'takes a quarter of an hour; see deploy/release/try-systemd'

# Form the cluster
secure_cluster
each is_secure
each repairs_channels
needs nsqd
background 'nsqd --broadcast-address'
eventually nsqd_is_connected_to 'lookupd-a, lookupd-b, lookupd-c'
curl -sf -d early 'nsqd1:4151/pub?topic=orders' >/dev/null

# Declare your channels. Each gets the message that was waiting.
from docs/topics.md enter 'set = "shop"'
echo "$text" >topics.toml
from docs/topics.md run 'raftlookupd apply'
channels_with_message() { [ "$(raftlookupd queues orders | awk '$3 == 1 { print $2 }' | xargs)" = "$*" ]; }
eventually channels_with_message billing shipping

# Go live
run 'raftlookupd backup'
run 'raftlookupd doctor'

# Connect nsqadmin, while the first member's machine is down
needs nginx nsqadmin
sed "s/rlk_\.\.\./$(<cluster/nsqadmin.token)/" "$REPOSITORY/docs/examples/nginx.conf" >proxy.conf
cp cluster/ca.crt .
echo 'daemon off; pid nginx.pid; events {} http { access_log off; include proxy.conf; }' >nginx.conf
spawn nginx -p "$PWD" -c "$PWD/nginx.conf" -e stderr
background 'nsqadmin --lookupd-http-address'
lose host1
eventually curl -sf 127.0.0.1:4171/api/topics/orders
# The proxy takes the members in turn, so one of these deletions meets the dead one.
for channel in first second third; do
  eventually raftlookupd channel create orders "$channel"
  curl -sf -X DELETE "127.0.0.1:4171/api/topics/orders/$channel" >/dev/null
  [ "$(curl -s 'host2:4161/channels?topic=orders')" = '{"channels":["billing","shipping"]}' ]
done
