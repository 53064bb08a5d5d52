# shellcheck shell=bash disable=SC2154 # shares its variables with shell.sh and cluster.sh
# Starts what a migration begins with: an nsqlookupd on each of three machines, and two nsqds that are connected to all.

install_nsqlookupd() {
  execute "$host" install /dev/stdin /usr/local/bin/nsqlookupd < <(cat "$(type -P nsqlookupd)")
  execute "$host" tee /etc/systemd/system/nsqlookupd.service >/dev/null <<END
[Service]
User=nobody
ExecStart=/usr/local/bin/nsqlookupd --broadcast-address=$host
[Install]
WantedBy=multi-user.target
END
  execute "$host" systemctl enable --now nsqlookupd 2>/dev/null
  eventually curl -sf "$host:4161/ping"
}

lists_both_nsqds() { [ "$(curl -s "$host:4161/nodes" | grep -o '"nsqd[12]"' | wc -l)" = 2 ]; }
post() { curl -sSf -X POST "$@" >/dev/null; }

create_channels() { # ADDRESS TOPIC
  post "$1/topic/create?topic=$2" "$1/channel/create?topic=$2&channel="{first,second}
}

each boot
each install_nsqlookupd
for nsqd in nsqd1 nsqd2; do
  mkdir $nsqd
  spawn nsqd --data-path=$nsqd --broadcast-address=$nsqd --tcp-address=$nsqd:4150 --http-address=$nsqd:4151 \
    --lookupd-tcp-address=host{1,2,3}:4160
done
each eventually lists_both_nsqds
