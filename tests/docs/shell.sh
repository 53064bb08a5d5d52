# Runs a story. It enters the commands of one page as a reader would, and does what the text asks for in words, such as
# "stop the member". BLOCK is a part of the block that is meant. Of several such blocks, the current or next one counts.
#
# By default, the machines of the docs are addresses and folders of this one: host2 is 127.0.0.2 and $world/host2. Stories
# of operating procedures call `use_machines` instead. Everything uses the documented ports.
set -euo pipefail
# Each background job is a process group of its own.
set -m
shopt -s expand_aliases

world=$PWD
host=terminal
address=127.0.0.1
name=lookupd-a
block=$FIRST_LINE
# The process groups in the background.
groups=()
# All blocks that were entered.
declare -A entered=()

# The other flags of lookupd-a, where the docs write `...`.
usual='--name=lookupd-a --data-path=/var/lib/raftlookupd --broadcast-address=host1'
usual+=' --initial-cluster=lookupd-a=host1:4162,lookupd-b=host2:4162,lookupd-c=host3:4162'

# On a busy machine, a member may have to wait for a processor longer than by default.
export RAFTLOOKUPD_ELECTION_TIMEOUT=1s..2s

export HOME=$world/terminal
mkdir -p output terminal/{etc/bash_completion.d,tmp,usr/local/share/zsh/site-functions,.config/fish/completions}
cd terminal

# --- Blocks

# Enters it, and expects all of its commands to succeed. On a busy machine, members may lose their leader for a moment,
# so one failure of an operator's command in a story is forgiven.
run() { # BLOCK
  local failed=yes
  enter "$1"
  set +e
  trap 'failed=yes' ERR
  while [ -n "$failed" ]; do
    failed=
    eval "$text" >"$output" 2>&1 </dev/null
    [ -z "$failed" ] || forgive_once
  done
  trap - ERR
  set -e
}

# Enters it until it prints this text, or with -x, this line.
shows() { # BLOCK [-x] TEXT
  enter "$1"
  until { eval "$text" || true; } >"$output" 2>&1 </dev/null && grep -qF "${@:2}" "$output"; do pause; done
}

# Starts it, and continues.
background() { # BLOCK
  enter "$1"
  spawn eval "$text"
}

# Does not enter it.
skip() { # BLOCK REASON
  enter "$1"
  echo "NOT RUN: $(place): $2"
}

# Does it with the blocks of another page.
from() { # PAGE COMMAND...
  local PAGE=$1 block=
  "${@:2}"
}

# Skips the rest of the page if one of these programs is missing.
needs() { # PROGRAM...
  local program
  for program; do
    if ! type -P "$program" >/dev/null; then
      echo "SKIPPED: install $program, which most of $PAGE needs"
      exit 0
    fi
  done
}

# --- Machines

# Switches to separate machines, and to the secure cluster of the manual.
use_machines() {
  source "$REPOSITORY/tests/docs/machines/cluster.sh"
}

# Does it on this machine. The docs show the commands of lookupd-a on host1: on host2, they have the name and address of
# lookupd-b.
on() { # HOST COMMAND...
  local host=$1 address=127.0.0.${1#host} name
  name=lookupd-$(tr 12345 abcde <<<"${1#host}")
  # The machines share their ports, so no member may listen on all addresses.
  local -x RAFTLOOKUPD_TCP_ADDRESS=$address:4160
  local -x RAFTLOOKUPD_HTTP_ADDRESS=$address:4161
  local -x RAFTLOOKUPD_PEER_ADDRESS=$address:4162
  mkdir -p "$world/$host"/{etc,tmp,var/lib,var/backups/raftlookupd}
  "${@:2}"
}

# Does it on host1, host2 and host3.
each() { # COMMAND...
  local number
  for number in 1 2 3; do on "host$number" "$@"; done
}

# Starts the members lookupd-a, lookupd-b and lookupd-c.
cluster() {
  each member
  ready host1 host2 host3
}

# Starts a member with the usual flags, and these.
member() { # FLAG...
  spawn eval "$(here <<<"raftlookupd $* ...")"
}

# Waits until the members of these machines have caught up.
ready() { # HOST...
  local machine
  for machine; do
    until curl -sf "http://127.0.0.${machine#host}:4161/readyz?sync" >/dev/null; do pause; done
  done
}

# Ends everything in the background.
stop_all() { # [SIGNAL]
  local one
  for one in "${groups[@]}"; do kill -"${1:-TERM}" -- "-$one" 2>/dev/null || true; done
  for one in "${groups[@]}"; do gone "$one"; done
  groups=()
}

# Connects an nsqd to the member on host1. It registers a topic and a channel.
nsqd_with() { # NAME TOPIC CHANNEL
  local body="{\"broadcast_address\":\"$1\",\"hostname\":\"$1\",\"tcp_port\":4150,\"http_port\":4151,\"version\":\"1.3.0\"}"
  exec {socket}<>/dev/tcp/127.0.0.1/4160
  printf "  V1IDENTIFY\n\0\0\0\\x$(printf %x ${#body})%s" "$body" >&"$socket"
  printf 'REGISTER %s %s\n' "$2" "$3" >&"$socket"
  until curl -s "http://127.0.0.1:4161/lookup?topic=$2" | grep -F "\"$1\"" >/dev/null; do pause; done
}

# Waits until something in the background has printed this text.
prints() { # TEXT
  until grep -rqF -- "$1" "$world/output"; do pause; done
}

# Repeats a command until it succeeds.
eventually() { # COMMAND...
  local attempts
  attempts=$(output)
  until "$@" >"$attempts" 2>&1 </dev/null; do pause; done
}

# Starts a command in the background.
spawn() { # COMMAND...
  output=$(output)
  ("$@") >"$output" 2>&1 </dev/null &
  groups+=("$!")
}

# --- Shared

# Finds a block, and sets `block`, `text` and `output` for it.
enter() { # BLOCK
  local found
  found=$(cd "$world/blocks/$PAGE" && grep -lF -- "$1" *) || { echo "$PAGE has no block with: $1" && exit 1; }
  # Files are named after their line.
  block=$(awk -v last="$block" '$0 >= last' <<<"$found" | head -n 1)
  block=${block:-$(head -n 1 <<<"$found")}
  entered[$(<"$world/blocks/$PAGE/$block")]=1
  text=$(here <"$world/blocks/$PAGE/$block")
  output=$(output)
}

# Makes a text of the docs fit this machine.
here() {
  sed -E \
    -e "s/ \.\.\.$/ ${usual//\//\\/}/" \
    -e "s/\b(name ?= ?\"?)lookupd-a\b/\1$name/" \
    -e "s/(address ?= ?\"?)host1\b/\1$address/g" \
    -e 's/\b(host|IP)([1-9])\b/127.0.0.\2/g' \
    -e "s#(^|[ =>\"])/(etc|tmp|usr|var)\b#\1$world/$host/\2#g" \
    -e 's/cargo dev/raftlookupd dev/'
}

gone() { # GROUP
  while is_running "$1"; do pause; done
}

# In a container without an init process, killed orphans stay zombies, which `kill -0` still finds. In its own PID
# namespace, this shell is the init process and reaps them, but /proc shows other numbers.
is_running() { # GROUP
  kill -0 -- "-$1" 2>/dev/null && { [ $$ = 1 ] || grep -qsE "\) [^ZX] [0-9]+ $1 " /proc/[0-9]*/task/*/stat; }
}

# The page and line of the current block.
place() {
  sed 's/:0*/:/' <<<"$PAGE:${block%.*}"
}

# A new file for what a command prints.
output() {
  echo "$world/output/$EPOCHREALTIME on $host"
}

# Waits for an election to end, or fails the story if it has done so before.
forgive_once() {
  [ -z "${has_forgiven-}" ] && [ "$host" = terminal ] || exit 1
  echo "REPEATED: $(place): $(<"$output")"
  has_forgiven=yes
  sleep 5
}

pause() {
  [ "$SECONDS" -lt "$DEADLINE" ] || exit 1
  sleep 0.05
}

finish() {
  local status=$? one line=0
  trap - EXIT
  if [ "$status" != 0 ]; then
    while caller "$line"; do line=$((line + 1)); done
    echo "The last block was at $(place). The last lines of all outputs:"
    shopt -s nullglob
    tail -n 15 "$world"/host*/var/raftlookupd.log "$world"/output/*
  fi
  for one in "${groups[@]}"; do kill -KILL -- "-$one" 2>/dev/null || true; done
  exit "$status"
}
trap finish EXIT

source "$1"

for block in $(cd "$world/blocks/$PAGE" && ls | grep 'sh$'); do
  [[ $block > $FIRST_LINE && $block < $END_LINE ]] || continue
  [ -n "${entered[$(<"$world/blocks/$PAGE/$block")]-}" ] || { echo "$(place) is not in $1" && exit 1; }
done
