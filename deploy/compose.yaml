# One server on its own disk:          docker compose -f deploy/compose.yaml up
# Two servers that share one Valkey:   docker compose -f deploy/compose.yaml --profile redis up valkey node-a node-b
# Two servers on PostgreSQL:           docker compose -f deploy/compose.yaml --profile postgres up postgres node-c node-d
name: landline

x-server: &server
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  image: landline:0.2.0
  restart: unless-stopped
  # The drain, and the time the broker has to close.
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  landline:
    <<: *server
    # Open to this machine only, where everyone may do everything.
    ports: ["127.0.0.1:8085:8085"]
    environment:
      CONNECTORS_GCP_AUTH: "off"
    volumes: ["data:/data"]

  node-a: &node
    <<: *server
    profiles: [redis]
    ports: ["127.0.0.1:8086:8085"]
    environment: &node-environment
      CONNECTORS_GCP_BROKER_URL: redis://valkey:6379
      CONNECTORS_GCP_NODE_ID: node-a
      CONNECTORS_GCP_AUTH: "off"
    depends_on:
      valkey:
        condition: service_healthy

  node-b:
    <<: *node
    ports: ["127.0.0.1:8087:8085"]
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
    ports: ["127.0.0.1:8088:8085"]
    environment: &postgres-node-environment
      CONNECTORS_GCP_BROKER_URL: postgres://landline:landline@postgres/landline
      CONNECTORS_GCP_NODE_ID: node-c
      CONNECTORS_GCP_AUTH: "off"
    depends_on:
      postgres:
        condition: service_healthy

  node-d:
    <<: *postgres-node
    ports: ["127.0.0.1:8089:8085"]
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
