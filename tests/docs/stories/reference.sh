# Retention
spawn raftlookupd
ready host1
from docs/topics.md enter 'set = "shop"'
eventually raftlookupd topic create invoices
raftlookupd apply - <<<"$text" >"$(output)" 2>&1
shows 'raftlookupd idle' 'never: declared by shop'
run 'raftlookupd idle --dry-run'

# Pin a topic or channel
run 'raftlookupd topic pin'
