# One node with a volume:      docker compose -f deploy/compose.yaml up
# Two nodes on Valkey:         docker compose -f deploy/compose.yaml --profile redis up valkey node-a node-b
# Two nodes on PostgreSQL:     docker compose -f deploy/compose.yaml --profile postgres up postgres node-c node-d
#
# Each node publishes its API port (8085 to 8089) and its admin port (9090 to 9094) on localhost. The admin port serves the
# console, which is read-only without ADMIN_PASSWORD_FILE, and /metrics.
name: landline

x-environment: &environment
  # Anyone who can reach a published port has full access.
  CONNECTORS_GCP_AUTH: "off"
  CONNECTORS_GCP_ADMIN_ADDRESS: 0.0.0.0:9090

x-server: &server
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  image: landline:0.11.0
  restart: unless-stopped
  # Long enough to drain the node and close the broker.
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  landline:
    <<: *server
    ports: ["127.0.0.1:8085:8085", "127.0.0.1:9090:9090"]
    environment: *environment
    volumes: ["data:/data"]

  node-a: &node
    <<: *server
    profiles: [redis]
    ports: ["127.0.0.1:8086:8085", "127.0.0.1:9091:9090"]
    environment: &node-environment
      <<: *environment
      CONNECTORS_GCP_BROKER_URL: redis://valkey:6379
      CONNECTORS_GCP_NODE_ID: node-a
    depends_on:
      valkey:
        condition: service_healthy

  node-b:
    <<: *node
    ports: ["127.0.0.1:8087:8085", "127.0.0.1:9092:9090"]
    environment:
      <<: *node-environment
      CONNECTORS_GCP_NODE_ID: node-b

  valkey:
    profiles: [redis]
    image: valkey/valkey:8
    # Every write is on disk before it is confirmed, and nothing is evicted.
    command: [valkey-server, --appendonly, "yes", --appendfsync, always, --maxmemory-policy, noeviction]
    volumes: ["valkey:/data"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, valkey-cli, ping]
      interval: 2s
      timeout: 2s
      retries: 30

  node-c: &postgres-node
    <<: *server
    profiles: [postgres]
    ports: ["127.0.0.1:8088:8085", "127.0.0.1:9093:9090"]
    environment: &postgres-node-environment
      <<: *environment
      CONNECTORS_GCP_BROKER_URL: postgres://landline:landline@postgres/landline
      CONNECTORS_GCP_NODE_ID: node-c
    depends_on:
      postgres:
        condition: service_healthy

  node-d:
    <<: *postgres-node
    ports: ["127.0.0.1:8089:8085", "127.0.0.1:9094:9090"]
    environment:
      <<: *postgres-node-environment
      CONNECTORS_GCP_NODE_ID: node-d

  postgres:
    profiles: [postgres]
    image: postgres:17
    # No port is published. Change the password before you publish one.
    environment:
      POSTGRES_USER: landline
      POSTGRES_PASSWORD: landline
    volumes: ["postgres:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, landline]
      interval: 2s
      timeout: 2s
      retries: 30

volumes:
  postgres:
  data:
  valkey:
