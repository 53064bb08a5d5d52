skip 'docker compose up --build' 'needs Docker; see tests/scripts/compose'
skip 'docker compose down' 'needs Docker; see tests/scripts/compose'
for text in 'docker run' 'docker compose run' 'docker stop'; do skip "$text" 'needs Docker'; done

# A single member
background '--repair-channels=on'
ready host1
curl -s 127.0.0.1:4161/metrics | grep -x 'nsqlookup_channel_repair_info{setting="on"} 1' >/dev/null
stop_all
rm -r "$HOME/var/lib/raftlookupd"

# Replace one nsqlookupd. No nsqd has this channel, so only the import can keep it.
needs nsqlookupd
spawn nsqlookupd
eventually curl -sf -X POST '127.0.0.1:4161/channel/create?topic=orders&channel=billing'
background '--tcp-address=127.0.0.1:5160'
eventually raftlookupd health --endpoint=127.0.0.1:5161 --probe=sync
shows '--to 127.0.0.1:5161' -x '+ channel orders/billing'
stop_all
background '--repair-channels=on'
ready host1
[ "$(raftlookupd channels orders)" = billing ]
