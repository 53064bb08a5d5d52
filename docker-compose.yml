# Starts three members, an nsqd and nsqadmin. The first build takes several minutes.
#
#   docker compose up --build --detach
#   docker compose exec lookupd-a raftlookupd status
#
# Publish a message, kill any member, and consume the message. The consumer runs in a container, because lookups return
# the address nsqd:4150, which only resolves in the network of these containers.
#
#   curl -d hello 'http://127.0.0.1:4151/pub?topic=orders'
#   docker compose kill lookupd-a
#   docker compose exec nsqd nsq_tail --topic=orders -n 1 --lookupd-http-address=lookupd-b:4161
#
# Each member has a web UI, at http://127.0.0.1:4161/ui and at the ports 4261 and 4361. nsqadmin is at
# http://127.0.0.1:4171. With `docker compose --profile monitoring up`, Grafana shows the dashboards at
# http://127.0.0.1:3000 and Prometheus the alerts at http://127.0.0.1:9090/alerts.
#
# Nothing here requires authentication, so all ports are published on 127.0.0.1 only. All members run on one host, so
# this demonstrates the loss of a member, not of a machine. `docker compose down --volumes` removes the containers and
# their data.

x-member: &member
  # Each member gets its own tag for the same image. Parallel builds of one tag can fail with "already exists".
  build: .
  restart: unless-stopped
  environment:
    RAFTLOOKUPD_INITIAL_CLUSTER: a=lookupd-a:4162,b=lookupd-b:4162,c=lookupd-c:4162

services:
  lookupd-a:
    <<: *member
    command: raftlookupd --name=a --broadcast-address=lookupd-a
    volumes: ["data-a:/data"]
    ports: ["127.0.0.1:4160:4160", "127.0.0.1:4161:4161"]

  lookupd-b:
    <<: *member
    command: raftlookupd --name=b --broadcast-address=lookupd-b
    volumes: ["data-b:/data"]
    ports: ["127.0.0.1:4260:4160", "127.0.0.1:4261:4161"]

  lookupd-c:
    <<: *member
    command: raftlookupd --name=c --broadcast-address=lookupd-c
    volumes: ["data-c:/data"]
    ports: ["127.0.0.1:4360:4160", "127.0.0.1:4361:4161"]

  nsqd:
    image: nsqio/nsq:v1.3.0
    restart: unless-stopped
    # Consumers must be able to reach the broadcast address, which is the service name in this network.
    command: >-
      /nsqd --data-path=/data --broadcast-address=nsqd
      --lookupd-tcp-address=lookupd-a:4160
      --lookupd-tcp-address=lookupd-b:4160
      --lookupd-tcp-address=lookupd-c:4160
    volumes: ["nsqd:/data"]
    ports: ["127.0.0.1:4150:4150", "127.0.0.1:4151:4151"]

  nsqadmin:
    image: nsqio/nsq:v1.3.0
    restart: unless-stopped
    command: >-
      /nsqadmin
      --lookupd-http-address=lookupd-a:4161
      --lookupd-http-address=lookupd-b:4161
      --lookupd-http-address=lookupd-c:4161
    ports: ["127.0.0.1:4171:4171"]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    volumes: ["./deploy/prometheus:/etc/prometheus:ro"]
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana:/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]

volumes:
  data-a:
  data-b:
  data-c:
  nsqd:
