skip 'apt install' 'changes the machine'
configure() { enter 'data_path = ' && echo "$text" >"$world/$host/etc/raftlookupd.toml"; }
each configure
each run 'systemctl enable --now raftlookupd'
shows 'raftlookupd status' 'healthy'

skip 'systemd-sysusers' 'changes the machine'
cluster 'raftlookupd --name=a'
skip 'docker run' 'needs Docker'
skip 'docker compose up' 'needs Docker; see tests/compose'
skip 'docker compose kill' 'needs Docker; see tests/compose'
