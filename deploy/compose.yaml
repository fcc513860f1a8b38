# Three nodes on one host, without authentication. docs/guide/install.md explains how to build the image.
#
#   docker compose -f deploy/compose.yaml up --wait
#
# Clients on the host use 127.0.0.1:19092, 29092 and 39092. Containers in this network use node1:9092 and so on.
name: millrace

x-node: &node
  image: ${MILLRACE_IMAGE:-localhost/millrace:0.2.0}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  # Add seccomp=../docs/seccomp.json to allow io_uring. Without it, the nodes use epoll.
  security_opt: ["no-new-privileges:true"]
  # A node may need five minutes to move its leaderships.
  stop_grace_period: 330s
  # No node becomes healthy alone, so the nodes must not depend on each other.
  healthcheck:
    test: [CMD, /bin/millrace, health, caughtup]
    interval: 2s
    timeout: 10s
    start_period: 5m

x-settings: &settings
  KAFKA_LISTENERS: INTERNAL://:9092,HOST://:9094
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,HOST:PLAINTEXT
  KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
  MILLRACE_JOIN: node1:9092,node2:9092,node3:9092
  # The nodes lose power together, so a second copy in the page cache protects nothing.
  MILLRACE_DURABILITY: group-commit
  # The nodes share the host's CPUs.
  MILLRACE_SHARDS: ${MILLRACE_SHARDS:-1}

services:
  node1:
    <<: *node
    environment:
      <<: *settings
      KAFKA_NODE_ID: 1
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://node1:9092,HOST://127.0.0.1:19092
    ports: ["127.0.0.1:19092:9094", "127.0.0.1:19095:9095"]
    volumes: ["node1:/data"]
  node2:
    <<: *node
    environment:
      <<: *settings
      KAFKA_NODE_ID: 2
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://node2:9092,HOST://127.0.0.1:29092
    ports: ["127.0.0.1:29092:9094", "127.0.0.1:29095:9095"]
    volumes: ["node2:/data"]
  node3:
    <<: *node
    environment:
      <<: *settings
      KAFKA_NODE_ID: 3
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://node3:9092,HOST://127.0.0.1:39092
    ports: ["127.0.0.1:39092:9094", "127.0.0.1:39095:9095"]
    volumes: ["node3:/data"]

volumes:
  node1:
  node2:
  node3:
