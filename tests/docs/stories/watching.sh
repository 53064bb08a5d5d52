cluster
nsqd_with nsqd1 orders billing
background 'raftlookupd watch orders'
prints '+ nsqd nsqd1:4150'
background 'curl -N'
prints 'id: '
shows 'topics?wait=30s' 'X-Raftlookupd-Index'
