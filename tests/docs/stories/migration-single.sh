# No nsqd has this channel, so only the import can keep it.
needs nsqlookupd
spawn nsqlookupd
eventually curl -sf -X POST '127.0.0.1:4161/channel/create?topic=orders&channel=billing'
background '--tcp-address=127.0.0.1:5160'
eventually raftlookupd health --endpoint=127.0.0.1:5161 --probe=sync
shows '--to 127.0.0.1:5161' -x '+ channel orders/billing'
stop_all
background 'raftlookupd --data-path=/var/lib/raftlookupd'
ready host1
[ "$(raftlookupd channels orders)" = billing ]
