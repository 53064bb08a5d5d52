background 'raftlookupd --data-path=/var/lib/raftlookupd'
ready host1
curl -s 127.0.0.1:4161/metrics | grep -x 'nsqlookup_channel_repair_info{setting="on"} 1' >/dev/null

for text in 'docker run' 'docker compose run' 'docker stop'; do skip "$text" 'needs Docker'; done
