# A demo with three members, an nsqd and nsqadmin. "Docker Compose" in docs/quick-start.md shows how to use it.
#
# Clients need no authentication here, so all ports are published on 127.0.0.1 only. Port 4160 is not published: an nsqd
# on the host could not resolve the members' names to fetch the channels of a new topic.

x-member: &member
  # Each member gets its own tag for the same image. Parallel builds of one tag can fail with "already exists".
  build: .
  restart: unless-stopped
  depends_on:
    secret: { condition: service_completed_successfully }
  environment:
    RAFTLOOKUPD_INITIAL_CLUSTER: a=lookupd-a:4162,b=lookupd-b:4162,c=lookupd-c:4162
    RAFTLOOKUPD_CLUSTER_SECRET_FILE: /secret/cluster.secret
    # For commands such as `docker compose exec lookupd-a raftlookupd doctor`.
    RAFTLOOKUPD_ENDPOINTS: lookupd-a:4161,lookupd-b:4161,lookupd-c:4161

services:
  # Creates the secret with which the members authenticate each other, unless it exists, and exits. Any image with a shell will do.
  secret:
    image: nsqio/nsq:v1.3.0
    network_mode: none
    working_dir: /secret
    command:
      - sh
      - -ec
      - |
        if [ ! -s cluster.secret ]; then
          umask 077
          head -c 32 /dev/urandom | base64 >new.secret
          chown 1000 new.secret # the members' user
          mv new.secret cluster.secret
        fi
    volumes: ["secret:/secret"]

  lookupd-a:
    <<: *member
    command: raftlookupd --name=a --broadcast-address=lookupd-a
    volumes: ["data-a:/data", "secret:/secret:ro"]
    ports: ["127.0.0.1:4161:4161"]

  lookupd-b:
    <<: *member
    command: raftlookupd --name=b --broadcast-address=lookupd-b
    volumes: ["data-b:/data", "secret:/secret:ro"]
    ports: ["127.0.0.1:4261:4161"]

  lookupd-c:
    <<: *member
    command: raftlookupd --name=c --broadcast-address=lookupd-c
    volumes: ["data-c:/data", "secret:/secret:ro"]
    ports: ["127.0.0.1:4361:4161"]

  nsqd:
    image: nsqio/nsq:v1.3.0
    restart: unless-stopped
    # An nsqd that starts before a member tries it again only after 15 seconds.
    depends_on: [lookupd-a, lookupd-b, lookupd-c]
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

  # Pass `--profile monitoring` to both `up` and `down`. Without it, `down` leaves these two services running.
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
  secret:
  nsqd:
