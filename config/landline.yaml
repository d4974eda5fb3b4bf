# Landline's settings with their defaults. Keep only those that you change.
# Environment variables (CONNECTORS_GCP_PORT=8085) override this file, and --set KEY=VALUE overrides both.
# `landline --config FILE check-config` validates the file and prints the effective settings.

# Port for gRPC and REST.
# Values: 0..65535 (0 picks a free port and prints it)
port: 8085

# Addresses to listen on. `localhost` means 127.0.0.1 and ::1. Use `0.0.0.0` or `[::]` to accept remote connections.
# Values: IP addresses separated by commas, or localhost
bind: "localhost"

# Address for the console, metrics, `/readyz` and `/livez`. Empty disables it.
# Values: an IP address with a port, such as 127.0.0.1:9090 or [::]:9090, or empty
admin_address: "127.0.0.1:9090"

# File with the console password, at least 12 bytes. Without it, see ADMIN_REQUIRE_CREDENTIALS. Reloaded automatically.
# Values: the path of a file, or empty
admin_password_file: ""

# Host names allowed for the console, in addition to IP addresses and localhost.
# Values: host names separated by commas, or empty
admin_hosts: ""

# Load balancers that may name a connection's client with the PROXY protocol, on every port. They may also omit it.
# Values: IP addresses or networks such as 10.0.0.0/24, separated by commas, or empty
proxy_protocol_from: ""

# Certificate chain for HTTPS on ADMIN_ADDRESS and CONSOLE_ADDRESS; empty for plain HTTP. Reloaded automatically.
# Values: the path of a PEM file, or empty
admin_tls_cert_file: ""

# Private key for ADMIN_TLS_CERT_FILE.
# Values: the path of a PEM file, or empty
admin_tls_key_file: ""

# Require credentials for the console and the admin API on `ADMIN_ADDRESS`, even without a password or single sign-on. If unset, they are required with `AUTH=enforce`.
# Values: true or false
admin_require_credentials: ""

# A second address for the console and the admin API, which always requires credentials and has no `/metrics`. Requires `AUTH=enforce`.
# Values: an IP address with a port, such as 0.0.0.0:9091, or empty
console_address: ""

# Where browsers reach the console, for single sign-on. Its host is allowed in addition to ADMIN_HOSTS.
# Values: an http or https URL without a path, or empty
console_url: ""

# The identity provider for single sign-on to the console.
# Values: one of AUTH_OIDC_ISSUERS, or empty
console_oidc_issuer: ""

# The console's client ID at that provider.
# Values: a string, or empty
console_oidc_client_id: ""

# File with the client secret; empty for a public client. Read for each sign-in.
# Values: the path of a file, or empty
console_oidc_client_secret_file: ""

# Scopes that the console requests in addition to `openid`. Some providers need `groups`.
# Values: strings separated by commas, or empty
console_oidc_scopes: "email,profile"

# OpenTelemetry collector that receives metrics and traces.
# Values: an http or https URL without a trailing slash, such as http://localhost:4317, or empty
otlp_endpoint: ""

# Export protocol: gRPC (usually port 4317) or protobuf over HTTP (4318).
# Values: grpc or http
otlp_protocol: "grpc"

# Headers sent to the collector, such as credentials. Masked by check-config.
# Values: name=value pairs separated by commas, or empty
otlp_headers: ""

# File with headers that add to or override OTLP_HEADERS, in the same format or one per line. Reloaded automatically.
# Values: the path of a file, or empty
otlp_headers_file: ""

# CA certificates for the collector, in addition to the system's. Reloaded automatically.
# Values: the path of a PEM file, or empty
otlp_ca_file: ""

# Interval between metric exports.
# Values: 0..86400 (0 sends no metrics)
otlp_metrics_seconds: 60

# Sampling ratio for requests without a trace context. Unless this is `off`, traces that clients sample are always recorded.
# Values: off, or a number from 0 to 1
otlp_traces: "off"

# Resource attributes that add to or override `service.name` (landline), `service.instance.id` (the node ID) and `service.version`.
# Values: name=value pairs separated by commas, or empty
otlp_resource_attributes: ""

# Where messages and resources are stored.
# Values: embedded:PATH, memory:, postgres://, redis://, rediss://, redis+cluster://, rediss+cluster://, redis+sentinel:// or rediss+sentinel:// (or valkey for redis)
broker_url: "embedded:./data"

# File that contains BROKER_URL. Its users and passwords are reloaded automatically.
# Values: the path of a file, or empty
broker_url_file: ""

# Data directory of the embedded broker that `landline move` copies to BROKER_URL. A node is not ready until then.
# Values: the path of a directory, or empty
move_from: ""

# What a publish or ack waits for before it is confirmed: nothing, a disk sync, or N replicas (Redis and PostgreSQL). Redis replicas are awaited unless this is none. If unset, the embedded broker syncs, and a node rejects a Redis or PostgreSQL on which one failure would lose messages; fsync rejects any server that does not sync every write.
# Values: none, fsync or replicas:N (N from 1 to 16)
durability: ""

# What you vouch for where a node cannot verify that Redis or PostgreSQL keeps confirmed messages, or the loss that you accept. The error that rejects a server names the declaration for it.
# Values: appendfsync-always, accept-unsynced, managed-storage or archiver:NAME, separated by commas, or empty
durability_declarations: ""

# Connect topics and subscriptions labelled `redis-stream=true` to plain Redis streams, which IAM does not protect.
# Values: true or false
redis_streams: false

# Number of entries at which delivery to a subscription's Redis stream pauses.
# Values: 1..4294967295
redis_streams_max_length: 10000

# Server certificate chain. When set, the API port accepts only TLS. TLS files are reloaded automatically.
# Values: the path of a PEM file, or empty
tls_cert_file: ""

# Private key for the server certificate.
# Values: the path of a PEM file, or empty
tls_key_file: ""

# CA certificates for verifying client certificates.
# Values: the path of a PEM file, or empty
tls_client_ca_file: ""

# Whether clients must present a certificate (mutual TLS).
# Values: off, optional or required
tls_client_auth: "off"

# Authentication and authorization mode. `audit` allows all requests and logs those that `enforce` would deny. Required with an address other than loopback, AUTH_KEYS_FILE, AUTH_ADMINS, AUTH_OIDC_ISSUERS, or grants in AUTH_POLICY_FILE.
# Values: off, audit, enforce, or empty (off if all addresses are loopback)
auth: ""

# Principals with full access to all projects.
# Values: members separated by commas, such as serviceAccount:EMAIL or user:EMAIL, or empty
auth_admins: ""

# Project-level IAM role bindings and quotas. Reloaded automatically.
# Values: the path of a .yaml, .yml, .toml or .json file, or empty
auth_policy_file: ""

# File that stores the public keys from `landline keys create`. Must be the same on every node. Reloaded automatically.
# Values: the path of a file, or empty (keys.json in the embedded broker's directory)
auth_keys_file: ""

# Secret of at least 32 random characters, without which a copy of the broker is enough to create access tokens and push tokens. Must be the same on every node.
# Values: the path of a file, or empty (signing-secret.key in the directory of AUTH_KEYS_FILE, if it exists)
signing_secret_file: ""

# OpenID Connect providers whose tokens are accepted.
# Values: https:// URLs separated by commas, each optionally followed by = and a URL or file of its keys, or empty
auth_oidc_issuers: ""

# Accepted token audiences (the `aud` claim).
# Values: strings separated by commas, or empty
auth_audiences: ""

# CA certificates for the OpenID Connect providers, in addition to the system's. Reloaded automatically.
# Values: the path of a PEM file, or empty
auth_oidc_ca_file: ""

# Bearer token files for identity providers that require one to fetch their keys, such as a Kubernetes API server.
# Values: ISSUER=PATH pairs separated by commas, or empty
auth_oidc_token_files: ""

# The claim that lists a caller's groups, by default `groups`. With an empty CLAIM, the issuer gives none.
# Values: ISSUER=CLAIM pairs separated by commas, or empty
auth_oidc_groups_claims: ""

# A prefix for the issuer's `group:` principals, such as `partner:`. Of several issuers, all but one need a prefix. To share names instead, give each an empty PREFIX.
# Values: ISSUER=PREFIX pairs separated by commas, or empty
auth_oidc_groups_prefixes: ""

# The claim with a caller's address, by default a verified `email`. With an empty CLAIM, the issuer gives none.
# Values: ISSUER=CLAIM pairs separated by commas, or empty
auth_oidc_email_claims: ""

# A prefix for the issuer's `user:` and `domain:` principals. It must end with a colon. Required as AUTH_OIDC_GROUPS_PREFIXES is.
# Values: ISSUER=PREFIX pairs separated by commas, or empty
auth_oidc_email_prefixes: ""

# Topic that receives the audit log, in addition to the node's log. Enables the Activity page and `landline audit`.
# Values: a full topic name, such as projects/ops/topics/audit, or empty
audit_topic: ""

# How long `landline undo` can undo a purge, a detach, or the deletion of a subscription or topic.
# Values: a duration of up to 31 days, such as 1d or 90m, or empty
undo_window: ""

# Maximum requests per second per project, on each node. A stream counts as one request. Acks and extensions of valid leases are never rejected.
# Values: 0..4294967295 (0 means no limit)
limit_requests_per_second: 0

# Maximum published bytes per second per project, on each node.
# Values: 0..1099511627776 (0 means no limit)
limit_publish_bytes_per_second: 0

# Maximum topics per project.
# Values: 0..1000000 (0 means no limit)
limit_topics: 0

# Maximum subscriptions per project.
# Values: 0..1000000 (0 means no limit)
limit_subscriptions: 0

# Maximum total backlog per project, above which publishes are rejected. Enforcement lags by a few seconds.
# Values: 0..1099511627776 (0 means no limit)
limit_backlog_bytes: 0

# Maximum bytes that a project keeps in backlogs, retention, snapshots and for undo, above which publishes that add to them are rejected. Enforcement lags by a few seconds.
# Values: 0..1099511627776 (0 means no limit)
limit_stored_bytes: 0

# Ack deadline for subscriptions created without one; at least 60 with exactly-once delivery.
# Values: 10..600
default_ack_deadline_seconds: 10

# Maximum outstanding messages per stream if the client sets no limit.
# Values: 1..4294967295
max_outstanding_messages: 1000

# Maximum messages in flight per subscription, across all streams and nodes.
# Values: 1..4294967295
max_inflight_per_subscription: 20000

# Age at which a StreamingPull stream is closed with UNAVAILABLE, with 10% jitter. Clients reconnect automatically.
# Values: 1..4294967295
stream_close_seconds: 1800

# Maximum size of a message's data. A value above the default has no effect, because a publish request is limited to 10 MB.
# Values: 1..2147483647
max_message_bytes: 10485760

# Maximum HTTP/2 streams per connection.
# Values: 1..2147483647
max_concurrent_streams: 65536

# Maximum connections per node, not counting those retired by age. Additional connections are closed immediately.
# Values: 1..1048576
max_connections: 16384

# Age at which a client is asked to reconnect, with 10% jitter. Defaults to 300 or STREAM_CLOSE_SECONDS, whichever is lower, and to no limit with the embedded broker or `EXACTLY_ONCE_SCOPE=node`.
# Values: 0..4294967295 (0 means no limit), or empty
max_connection_age_seconds: ""

# Maximum total duration of a lease, including ack deadline extensions.
# Values: 0..3600 (0 means no limit)
max_ack_extension_seconds: 0

# Smallest non-zero deadline that ModifyAckDeadline accepts.
# Values: 0..10
min_ack_extension_seconds: 10

# Redeliver nacked messages immediately, even with a retry policy.
# Values: true or false
nack_bypasses_backoff: false

# Which nodes accept an exactly-once ack ID: any node, or only the one that delivered the message.
# Values: cluster or node
exactly_once_scope: "cluster"

# Which later messages of an ordering key are redelivered with a failed one. `all` includes acknowledged ones, as at Google.
# Values: unacked or all
ordered_redelivery: "all"

# Identifies this node in ack IDs.
# Values: up to 64 of A-Z a-z 0-9 . _ - (empty: random, stored in the embedded broker's directory)
node_id: ""

# Enable gRPC reflection for tools such as grpcurl.
# Values: true or false
enable_reflection: true

# Origins allowed to call the REST API from a browser. Use `*` only with `AUTH=enforce`.
# Values: origins separated by commas, such as https://app.example.com or localhost (any port), or *, or empty (none)
cors_origins: ""

# Address at which clients reach Landline. Used in key files, as a token audience and in the startup log.
# Values: host:port, or empty
advertised_endpoint: ""

# Whether push endpoints may be on localhost or private networks. If unset, both are allowed, except for localhost with `AUTH=enforce`. Link-local addresses are always denied.
# Values: allow or deny
push_internal_networks: ""

# CA certificates for push endpoints, in addition to the system's. Reloaded automatically.
# Values: the path of a PEM file, or empty
push_ca_file: ""

# HTTP proxy for push requests. `HTTPS_PROXY` does not apply to them.
# Values: http://[USER:PASSWORD@]HOST:PORT, or empty
push_proxy: ""

# Push endpoints that are reached without PUSH_PROXY. A domain includes its subdomains.
# Values: domains, IP addresses and CIDR ranges separated by commas, without ports, or empty
push_no_proxy: ""

# Issuer of push tokens and base URL of their public keys. Defaults to ADVERTISED_ENDPOINT, or localhost and the port.
# Values: an http or https URL without a trailing slash, or empty
push_issuer: ""

# Buckets and datasets that export subscriptions may write to. Reloaded automatically.
# Values: the path of a YAML or JSON file, or empty
exports_file: ""

# Keys that encrypt the data of messages. If the file is lost, so are the messages. Reloaded automatically.
# Values: the path of a YAML or JSON file, or empty
encryption_keys_file: ""

# Memory that the node's pools and caches are sized from. Without a container limit, 0 means 1GiB. Give a node at least 256MiB, or 512MiB with transforms.
# Values: 0 (the container's limit), or a size from 128MiB to 1TiB
memory_limit_bytes: 0

# Number of threads that serve connections.
# Values: 0..256 (0 means one per core)
workers: 0

# How long a stopping node keeps serving while it reports NOT_SERVING, so that load balancers can remove it.
# Values: 0..600
drain_delay_seconds: 0

# How long shutdown (SIGTERM, SIGINT) waits for requests in flight. A second signal exits immediately.
# Values: 0..3600
drain_seconds: 25

# Log level. Logs go to standard error.
# Values: off, error, warn, info, debug, trace, or target=level items separated by commas
log: "info"

# Log format.
# Values: text or json
log_format: "text"

# Topics and subscriptions to create at startup.
# Values: project,topic:subscription:...,topic... with valid IDs; several projects are separated by semicolons
preload: ""

# Resource file with schemas, topics, subscriptions and policies to create at startup, in the format of `landline apply`.
# Values: the path of a YAML or JSON file, or empty
preload_file: ""

# What a start changes in existing resources: nothing, what has changed in PRELOAD_FILE since the last start, or whatever differs from that file. No resource is deleted.
# Values: keep, merge or update
preload_existing: "keep"
