needs openssl

# A complete configuration. The service's user does not exist here, and all networks are the loopback network.
install() { command install "${@/#raftlookupd/$(id -un)}"; }
configure() {
  enter 'cluster_secret_file = '
  sed -E 's#10\.[0-9.]+/[0-9]+#127.0.0.0/8#' <<<"$text" >"$world/$host/etc/raftlookupd.toml"
}
run 'openssl req -x509'
run 'openssl rand'
each run 'install -D'
each configure
each systemctl enable --now raftlookupd
ready host1 host2 host3
run 'raftlookupd status --ca-file'

# nsqds and consumers need no token, but changes do.
nsqd_with nsqd1 orders billing
until curl -s --cacert ca.crt 'https://127.0.0.3:4163/lookup?topic=orders' | grep -F '"nsqd1"' >/dev/null; do pause; done
[ "$(curl -s -o /dev/null -w '%{http_code}' -X POST '127.0.0.2:4161/topic/delete?topic=orders')" = 401 ]
# Every measure is in effect.
curl -s 127.0.0.2:4161/cluster/members >members.json
for flag in cluster-secret-file peer-tls-cert tls-cert auth-file tcp-allow http-allow peer-allow; do
  grep -qF -- "--$flag=" members.json
done

# Networks
stop_all KILL
rm -r "$world"/host*
on host1 background '--announce-allow'
until curl -sf 127.0.0.1:4161/livez >/dev/null; do pause; done
