use_machines
secure_cluster
[ "$package" != "$previous_package" ] || echo "SKIPPED: set PREVIOUS_RAFTLOOKUPD to upgrade from another program than this one"

change_version() { # PACKAGE BLOCK
  install_package "$@"
  from docs/operations.md run 'raftlookupd health --probe=sync'
  # The member runs the installed program, and not a replaced one.
  execute "$host" bash -c '[ "/proc/$(pgrep --uid raftlookupd)/exe" -ef "$(type -P raftlookupd)" ]'
  is_secure
}

# Rolling back
each change_version "$previous_package" '--allow-downgrades'

# Rolling upgrade
start_nsqd
from docs/backup.md run 'raftlookupd backup raftlookupd.backup'
each change_version "$package" 'apt install --yes -o'
nsqd_is_connected_to 'lookupd-a, lookupd-b, lookupd-c'
has_channel
