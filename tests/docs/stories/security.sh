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
install_without_restart() {
  run 'sh lookupd-a/install.sh'
  if grep restart "$output"; then exit 1; fi
}
install_changes() {
  from docs/installation.md run 'scp -r'
  each install_without_restart
}
accepts() { raftlookupd topic create invoices --endpoints="https://$host:4163" --token-file="$1"; } # TOKEN_FILE
run 'raftlookupd token deploy'
shows 'raftlookupd token deploy' 'cannot overwrite'
install_changes
each eventually accepts cluster/deploy.token

# Add an operator
run 'raftlookupd token oncall'
install_changes
mv cluster/oncall ~
shows '~/oncall/token' 'bytes, cluster'
eventually raftlookupd topic create alerts
raftlookupd events --topic=alerts | grep oncall >/dev/null
from docs/operations.md run 'admin.env'

# Networks
enter 'announce_allow'
execute host1 tee announce.toml <<<"$text" >/dev/null
execute host1 raftlookupd check-config --config=announce.toml >/dev/null

# Renew the certificates
serves_its_certificate() {
  openssl s_client -connect "$host:4163" </dev/null | openssl x509 | cmp - "cluster/$name/member.crt"
}
renew() {
  run 'cluster --renew'
  each run 'lookupd-a/member.key'
  each eventually serves_its_certificate
  healthy lookupd-{a,b,c}
}
renew

# Replace the CA
reload_count() {
  execute "$host" sh -c 'cat /var/raftlookupd.log 2>/dev/null || journalctl --unit=raftlookupd' | grep -c 'using the changed files'
}
install_ca() {
  local before
  before=$(reload_count)
  run 'install -m 644 ca.crt'
  until [ "$(reload_count)" -gt "$before" ]; do pause; done
}
switch_to_new_ca() {
  cp cluster/lookupd-a/member.crt old.crt
  run 'scp cluster/ca.crt'
  each install_ca
  renew
  run 'mv cluster/new-ca.crt'
  run 'scp cluster/ca.crt'
  each install_ca
  if openssl verify -CAfile cluster/lookupd-c/ca.crt old.crt >/dev/null 2>&1; then exit 1; fi
  execute host3 systemctl restart raftlookupd
  healthy lookupd-{a,b,c}
}
run 'next/ca.key'
switch_to_new_ca

# Rebuild a lost directory
mv cluster lost
run 'ssh "root@'
run 'raftlookupd token admin'
install_changes
from docs/operations.md run 'admin.env'
each eventually accepts cluster/admin.token
switch_to_new_ca
each eventually accepts lost/deploy.token
each eventually accepts lost/nsqadmin.token
refuses() { ! accepts "$1" 2>refusal && grep 'the token is not known' refusal; }
each eventually refuses lost/admin.token
