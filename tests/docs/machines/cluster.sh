# shellcheck shell=bash disable=SC2034,SC2154 # shares its variables with shell.sh
# Gives a story separate machines, on which it runs the cluster that docs/installation.md sets up.
#
# Each machine has its own network, /etc and /var, the service's user, and Debian's /etc/hosts. So commands run as they
# are printed, except that each machine gets its own member's name in place of lookupd-a, and that IP1 stands for the
# address of host1. The story's shell is the operator's machine.
# A machine is a set of namespaces, or a container with systemd if PACKAGE names a Debian package.

if [ $$ != 1 ] || ! setpriv --reuid=1 true 2>/dev/null; then
  echo "SKIPPED: run as root, which the machines of $PAGE need"
  exit 0
fi

# Both files define `power_on`, `power_off` and `execute`, and set `package` and `previous_package`.
# shellcheck source=/dev/null
source "$REPOSITORY/tests/docs/machines/$([ -n "${PACKAGE-}" ] && echo containers || echo namespaces).sh"

# The first process of each machine, as /proc numbers it.
declare -gA first_process=()
# host5 is the new machine of lookupd-b.
declare -gA member_on=([host1]=lookupd-a [host2]=lookupd-b [host3]=lookupd-c [host4]=lookupd-d [host5]=lookupd-b)

printf '%s\n' '127.0.0.1 localhost' '::1 localhost ip6-localhost ip6-loopback' '10.0.0.100 nsqd1' '10.0.0.101 nsqd2' >"$world/hosts"
for number in 1 2 3 4 5; do echo "10.0.0.$number host$number"; done >>"$world/hosts"
mount --bind "$world/hosts" /etc/hosts
# A bridge without an address of its own takes that of a port, and changes it when the port goes.
ip link add switch address 02:00:00:00:01:00 up type bridge
ip address add 10.0.0.100/24 dev switch
ip address add 10.0.0.101/24 dev switch

# --- In place of the functions of shell.sh

on() { # HOST COMMAND...
  local host=$1 name=${member_on[$1]}
  "${@:2}"
}

here() {
  if [ "$host" = terminal ]; then
    cat
  else
    printf 'execute %s bash -ec %q' "$host" \
      "$(sed -E "s/--name=lookupd-a\b/--name=$name/; s# lookupd-a/# $name/#g; s/address=host1\b/address=$host/; s/\bIP([1-9])\b/10.0.0.\1/g")"
  fi
}

# --- Machines

# Starts the current machine, with nothing but the package.
boot() {
  local number=${host#host} network
  power_on
  network=/proc/${first_process[$host]}/ns/net
  ip link add "$host" up master switch type veth peer name eth0 address "02:00:00:00:00:0$number" netns "$network"
  nsenter --net="$network" sh -ec "ip link set lo up; ip link set eth0 up; ip address add 10.0.0.$number/24 dev eth0"
  # Debian gives a machine's own name a loopback address.
  sed "s/.* $host$/127.0.1.1 $host/" "$world/hosts" | execute "$host" tee /etc/hosts >/dev/null
  from docs/installation.md install_package "$package" 'apt install'
}

# Cuts the power of these machines, and erases their disks.
lose() { # HOST...
  local machine
  for machine; do
    ip link delete "$machine"
    on "$machine" power_off
  done
}

# Gives the current machine the secret of the examples that do not use `init`.
install_secret() {
  execute "$host" tee /etc/raftlookupd.secret <<<0123456789abcdef0123456789abcdef >/dev/null
}

# Stops the member that a block has started without systemd. A signal to `docker exec` would not reach it.
stop_foreground_member() {
  execute "$host" pkill --exact raftlookupd
  eventually execute "$host" sh -c '! pgrep --exact raftlookupd'
}

# Copies a package to the current machine, under the name that the block uses, and runs the block.
install_package() { # FILE BLOCK
  enter "$2"
  execute "$host" tee "$(grep -o 'raftlookupd_[^ ]*\.deb' <<<"$text")" <"$1" >/dev/null
  run "$2"
}

scp() { # [FLAGS] FILE HOST:
  local file=${*: -2:1} target=${*: -1}
  tar --create --directory "$(dirname "$file")" "$(basename "$file")" | execute "${target%:}" tar --extract
}

ssh() { # root@HOST COMMAND...
  execute "${1#root@}" "${@:2}"
}

# --- The cluster

# Follows docs/installation.md.
secure_cluster() {
  local PAGE=docs/installation.md block=
  each boot
  run 'raftlookupd init'
  read -ra nsqd_flags < <(sed -n 's/^Flags for nsqd: *//p' "$output")
  run 'scp -r'
  each run 'install.sh'
  shows 'admin.env' -x healthy
}

# Waits until these are the members, and the cluster is healthy.
healthy() { # NAME...
  eventually raftlookupd status
  [ "$(raftlookupd cluster members | awk '$1 ~ /^[0-9]+$/ { print $2 }' | sort | xargs)" = "$*" ]
}

# Starts an nsqd with the flags that `init` has printed, and with the channel billing of orders. Without NSQ's programs,
# the story goes on with only the channel.
start_nsqd() {
  if type -P nsqd >/dev/null; then
    spawn nsqd --broadcast-address=nsqd1 "${nsqd_flags[@]}"
    eventually curl -sf -X POST 'nsqd1:4151/topic/create?topic=orders'
    curl -sf -X POST 'nsqd1:4151/channel/create?topic=orders&channel=billing'
    eventually nsqd_is_connected_to 'lookupd-a, lookupd-b, lookupd-c'
  else
    echo "SKIPPED: install nsqd, which a part of $PAGE needs"
    eventually raftlookupd channel create orders billing
  fi
  eventually has_channel
}

nsqd_is_connected_to() { # MEMBERS
  ! type -P nsqd >/dev/null || raftlookupd nsqds | grep "  $1$" >/dev/null
}

has_channel() {
  raftlookupd channels orders | grep -x billing >/dev/null
}

# Checks that the current machine's member serves HTTPS, and refuses changes without a token.
is_secure() {
  local url="https://$host:4163/topic/delete?topic=orders"
  [ "$(curl -s --cacert cluster/ca.crt -o /dev/null -w '%{http_code}' -X POST "$url")" = 401 ]
}

repairs_channels() {
  curl -s "$host:4161/metrics" | grep -x 'nsqlookup_channel_repair_info{setting="on"} 1' >/dev/null
}
