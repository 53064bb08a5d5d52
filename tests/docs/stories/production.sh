needs nsqd
cluster
background 'nsqd --broadcast-address'
until raftlookupd nsqds | grep -F 'a, b, c' >/dev/null; do pause; done
run 'raftlookupd doctor'
