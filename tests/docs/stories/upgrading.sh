use_machines
secure_cluster
[ "$package" != "$previous_package" ] || echo "SKIPPED: set PREVIOUS_RAFTLOOKUPD to upgrade from another program than this one"

wait_for_member() { eventually execute "$host" sh -c 'raftlookupd health --probe=sync && raftlookupd status'; }
wait_for_nsqds() { from docs/operations.md run 'raftlookupd health --probe=sync'; }

change_version() { # PACKAGE BLOCK WAIT
  install_package "$1" "$2"
  "$3"
  # The member runs the installed program, and not a replaced one.
  execute "$host" bash -c '[ "/proc/$(pgrep --uid raftlookupd)/exe" -ef "$(type -P raftlookupd)" ]'
  is_secure
}

# Rolling back. No nsqd runs yet, so the story saves the manual's 30 seconds on each machine.
each change_version "$previous_package" '--allow-downgrades' wait_for_member

# Rolling upgrade
start_nsqd
from docs/backup.md run 'raftlookupd backup raftlookupd.backup'
each change_version "$package" 'apt install --yes -o' wait_for_nsqds
nsqd_is_connected_to 'lookupd-a, lookupd-b, lookupd-c'
has_channel
