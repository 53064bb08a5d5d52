use_machines
needs openssl
secure_cluster
start_nsqd

# A complete configuration: every measure is in effect.
curl -s host2:4161/cluster/members >members.json
for flag in cluster-secret-file peer-tls-cert tls-cert auth-file tcp-allow http-allow peer-allow; do
  grep -qF -- "--$flag=" members.json
done

# Tokens for HTTP
run 'raftlookupd token'
from docs/installation.md run 'scp -r'
each run 'sh a/install.sh'
eventually raftlookupd topic create invoices --token-file=deploy.token

# Networks
enter 'announce_allow'
execute host1 tee announce.toml <<<"$text" >/dev/null
execute host1 raftlookupd check-config --config=announce.toml >/dev/null

# Renew the certificates
serves_its_certificate() {
  openssl s_client -connect "$host:4163" </dev/null | openssl x509 | cmp - "cluster/$name/member.crt"
}
renew() {
  run '--renew'
  each run 'a/member.key'
  each eventually serves_its_certificate
  healthy a b c
}
renew

# Replace the CA
install_ca() { execute "$host" tee /etc/raftlookupd/ca.crt <cluster/ca.crt >/dev/null; }
run 'next/ca.key'
each install_ca
renew
cp next/ca.crt cluster/ca.crt
each install_ca
execute host3 systemctl restart raftlookupd
healthy a b c

# nsqadmin, while the first member's machine is down
needs nginx nsqadmin
sed "s/rlk_\.\.\./$(<cluster/nsqadmin.token)/" "$REPOSITORY/docs/examples/nginx.conf" >proxy.conf
cp cluster/ca.crt .
echo 'daemon off; pid nginx.pid; events {} http { access_log off; include proxy.conf; }' >nginx.conf
spawn nginx -p "$PWD" -c "$PWD/nginx.conf" -e stderr
background 'nsqadmin --lookupd-http-address'
lose host1
eventually curl -sf 127.0.0.1:4171/api/topics/orders
# The proxy takes the members in turn, so one of these deletions meets the dead one.
for channel in billing shipping audit; do
  eventually raftlookupd channel create orders "$channel"
  curl -sf -X DELETE "127.0.0.1:4171/api/topics/orders/$channel" >/dev/null
  [ "$(curl -s 'host2:4161/channels?topic=orders')" = '{"channels":[]}' ]
done
