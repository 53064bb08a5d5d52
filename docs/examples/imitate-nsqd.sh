#!/usr/bin/env bash
# Imitates an nsqd: registers the topic `orders` with the channel `billing` over NSQ's V1 protocol, and stays connected.
# It has no messages and no HTTP port, so the members warn after a while that they cannot reach it.
#
#     bash imitate-nsqd.sh [HOST [PORT]]
set -eu
exec 3<>"/dev/tcp/${1:-127.0.0.1}/${2:-4160}"

# The body of IDENTIFY follows its length, which has four bytes.
body='{"broadcast_address":"127.0.0.1","hostname":"imitation","tcp_port":4150,"http_port":4151,"version":"1.3.0"}'
printf '  V1IDENTIFY\n\0\0\0%b%s' "\\x$(printf %x ${#body})" "$body" >&3
echo 'REGISTER orders billing' >&3
echo 'the imitated nsqd has registered orders/billing'

# This discards the responses, and sends a PING every 15 seconds. A status above 128 means that `read` has timed out.
while read -r -t 15 -u 3 || (($? > 128)); do
  echo PING >&3
done
echo 'the member has closed the connection'
