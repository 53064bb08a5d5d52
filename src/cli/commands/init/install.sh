#!/bin/sh
# Checks this member's files, and installs all of them or none. Run it as root on the member's machine.
# A file that it replaces is kept, with a suffix such as .~1~.
set -eu
cd "$(dirname "$0")"
# Plain `su` keeps the path of the user, which lacks runuser.
PATH=$PATH:/usr/sbin:/sbin

source=$PWD
directory=/etc/raftlookupd
config=raftlookupd.toml
private_files='auth.toml cluster.secret member.crt member.key'

fail() {
    echo "$0: $1" >&2
    exit 1
}

installed_path() { # NAME
    if [ "$1" = $config ]; then echo "/etc/$config"; else echo "$directory/$1"; fi
}

is_installed() { # NAME
    set -- "new/$1" "$(installed_path "$1")"
    cmp -s "$1" "$2" && [ "$(stat -c '%u %a' "$1")" = "$(stat -L -c '%u %a' "$2")" ]
}

# The copy of a relative symbolic link points nowhere until it is moved back.
has_old_copy() { # NAME
    [ -e "old/$1" ] || [ -L "old/$1" ]
}

setting() { # KEY FILE
    sed -n "s/^[[:space:]]*$1[[:space:]]*=[[:space:]]*[\"']\([^\"']*\).*/\1/p" "$2"
}

# check-config does not look at the data path.
check_data_path() {
    data_path=$(setting data_path new/$config)
    old_name=$(setting name "/etc/$config")
    new_name=$(setting name new/$config)
    if [ "$data_path" != "$(setting data_path "/etc/$config")" ]; then
        # systemd creates the default directory.
        [ "$data_path" = /var/lib/raftlookupd ] || runuser -u raftlookupd -- test -w "$data_path" ||
            fail "the user raftlookupd cannot write to the data_path \"$data_path\": correct it, or create the directory"
    elif [ -n "$old_name" ] && [ "$old_name" != "$new_name" ] && [ -d "$data_path/log" ]; then
        # Only a member can read whose data that is.
        fail "$data_path holds a member's data, and /etc/$config names the member $old_name, not $new_name. If the data \
is that of $new_name, correct the name in that file, and try again. Otherwise, install the files of its own member, or \
empty the data path"
    fi
}

# Whether a running member has read another configuration, also if an earlier run has installed this one.
needs_restart() {
    systemctl is-active --quiet raftlookupd 2>/dev/null || return 1
    cmp -s new/$config "/etc/$config" || return 0
    started=$(TZ=UTC systemctl show --value --property=ExecMainStartTimestamp raftlookupd)
    [ -n "$started" ] && [ "$(date -r "/etc/$config" +%s)" -gt "$(date -d "$started" +%s)" ]
}

roll_back() {
    trap '' HUP INT TERM
    for name in $replaced; do
        path=$(installed_path "$name")
        if has_old_copy "$name"; then mv -fT "old/$name" "$path"; else rm "$path"; fi
    done
    rm -rf "$stage"
    $had_directory || rmdir "$directory"
    fail "nothing was installed from $source"
}

[ "$(id -u)" = 0 ] || fail "run this script as root"
id raftlookupd >/dev/null 2>&1 || fail "the user raftlookupd does not exist: install the raftlookupd package first"
# A member also accepts UTF-16, but sed, with which this script reads the file, does not.
grep -qI . $config || fail "$config is missing or not in UTF-8: save it as UTF-8"

# The files are staged on their final file system, so that installing them takes only renames.
if [ -d "$directory" ]; then had_directory=true; else had_directory=false; fi
install -d -m 755 "$directory"
stage=$(mktemp -d "$directory/.install.XXXXXX")
replaced=
trap roll_back EXIT
trap 'exit 1' HUP INT TERM
install -d -m 755 "$stage" "$stage/new" "$stage/old"
# shellcheck disable=SC2086 # a list of names
install -o raftlookupd -m 600 -t "$stage/new" $private_files
install -m 644 -t "$stage/new" ca.crt $config
cd "$stage"

# The check gets a copy of the configuration that names the staged files.
install -m 644 new/$config $config
for name in $private_files ca.crt; do
    sed -i "s|\([\"']\)$directory/$name\1|\1new/$name\1|" $config
done
runuser -u raftlookupd -- raftlookupd check-config --config=$config
[ ! -e "/etc/$config" ] || check_data_path
if needs_restart; then restart=true; else restart=false; fi
sync new/*

# A signal between a rename and its record would escape the rollback.
trap '' HUP INT TERM
for name in $private_files ca.crt $config; do
    if is_installed "$name"; then continue; fi
    path=$(installed_path "$name")
    [ ! -e "$path" ] || cp -a "$path" old/
    mv -fT "new/$name" "$path"
    replaced="$replaced $name"
done
trap - EXIT

for name in $replaced; do
    path=$(installed_path "$name")
    number=1
    while [ -e "$path.~$number~" ]; do number=$((number + 1)); done
    ! has_old_copy "$name" || mv "old/$name" "$path.~$number~"
done
rm -r "$stage"
sync "$directory" /etc

echo "installed:${replaced:- nothing, because all files are up to date}"
if $restart; then
    echo "The running member keeps its previous settings until you restart it: systemctl restart raftlookupd"
    echo "Restart one member at a time. If the secret or TLS is new, see \"Add a secret or TLS to a running cluster\" in docs/security.md."
fi
