# shellcheck shell=bash disable=SC2004,SC2034,SC2153,SC2154 # shares its variables with shell.sh and cluster.sh
# Makes machines of containers with systemd, for deploy/release/try-systemd, which also removes them.

package=$PACKAGE
previous_package=$PREVIOUS_PACKAGE
declare -gA container=()

# The operator uses the packaged program too.
dpkg-deb --extract "$package" "$world/package"
PATH=$world/package/usr/bin:$PATH

power_on() {
  container[$host]=$("$REPOSITORY/deploy/release/boot-container" --hostname "$host" --network none --label "$CONTAINER_LABEL")
  first_process[$host]=$(docker inspect --format '{{.State.Pid}}' "${container[$host]}")
  eventually execute "$host" systemctl is-system-running
}

power_off() {
  docker rm --force "${container[$host]}" >/dev/null
}

# Runs a command as root, in the home directory.
execute() { # HOST COMMAND...
  docker exec --interactive --workdir /root "${container[$1]}" "${@:2}"
}
