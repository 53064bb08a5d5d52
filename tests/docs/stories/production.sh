needs nsqd
cluster
background 'nsqd --broadcast-address'
shows 'raftlookupd nsqds' 'a, b, c'
run 'raftlookupd doctor'
