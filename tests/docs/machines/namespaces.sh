# shellcheck shell=bash disable=SC2004,SC2034,SC2154 # shares its variables with shell.sh and cluster.sh
# Makes machines of namespaces. A package is the program itself, for the stand-ins of apt and systemctl in bin/.

package=$(type -P raftlookupd)
previous_package=${PREVIOUS_RAFTLOOKUPD:-$package}
declare -gA machine_group=()

power_on() {
  local disk=$world/$host
  mkdir -p "$disk"/{usr/local,var/lib,var/backups,run,root,tmp}
  chmod 700 "$disk/root"
  # /etc/skel can hold a whole toolchain.
  mkdir "$disk/etc"
  find /etc -mindepth 1 -maxdepth 1 ! -name skel -exec cp --archive --target-directory="$disk/etc" {} +
  rm -rf "$disk"/etc/raftlookupd*
  cp --recursive "$REPOSITORY/tests/docs/machines/bin" "$disk/usr/local/"
  cp --recursive "$REPOSITORY/deploy/systemd" "$disk/usr/local/"
  # shellcheck disable=SC2016 # expanded on the machine
  spawn unshare --net --mount --uts --pid --fork --kill-child --wd="$disk" bash -ec '
    read -r pid _ </proc/self/stat
    for directory in etc usr/local var run root tmp; do mount --no-canonicalize --bind "$directory" "/$directory"; done
    mount --types proc proc /proc
    hostname "$0"
    echo "$pid" >pid
    # While it waits, the shell reaps orphans.
    sleep infinity & wait' "$host"
  machine_group[$host]=$!
  eventually test -s "$disk/pid"
  first_process[$host]=$(<"$disk/pid")
}

power_off() {
  kill -KILL -- "-${machine_group[$host]}"
  eventually test ! -e "/proc/${first_process[$host]}/ns/net"
  eventually rm -r "${world:?}/$host"
}

# Runs a command as root, in the home directory, without the operator's variables.
execute() { # HOST COMMAND...
  nsenter --target "${first_process[$1]}" --net --mount --uts --pid \
    env --ignore-environment --chdir=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin \
    RAFTLOOKUPD_ELECTION_TIMEOUT="$RAFTLOOKUPD_ELECTION_TIMEOUT" "${@:2}"
}
