# A single member is enough, and starts faster than a cluster.
spawn raftlookupd
ready host1

# Declare topics
enter 'set = "shop"'
echo "$text" >topics.toml
run 'raftlookupd apply topics.toml'

# Pin a topic or channel
run 'raftlookupd topic pin'

# Retention
shows 'raftlookupd idle' 'never: declared by shop'
run 'raftlookupd idle --dry-run'
