#!/bin/sh
# Installs this member's files for the raftlookupd service, and checks them. Run it as root on the member's machine.
# A file that it replaces is kept, with a suffix such as .~1~.
set -eu
cd "$(dirname "$0")"

if ! id raftlookupd >/dev/null 2>&1; then
    echo "$0: the user raftlookupd does not exist: install the raftlookupd package first" >&2
    exit 1
fi

install -d -m 755 /etc/raftlookupd
install --compare --backup=numbered -o raftlookupd -m 600 -t /etc/raftlookupd \
    auth.toml cluster.secret member.crt member.key
install --compare --backup=numbered -m 644 ca.crt /etc/raftlookupd/ca.crt

# A configuration that fails the check must not wait in its place for the next restart.
new=/etc/raftlookupd/raftlookupd.toml.new
trap 'rm -f "$new"' EXIT
install -m 644 raftlookupd.toml "$new"
runuser -u raftlookupd -- raftlookupd check-config --config="$new"
install --compare --backup=numbered -m 644 "$new" /etc/raftlookupd.toml
