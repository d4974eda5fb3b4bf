//! The table of keys.

use super::{
    Config, Durability, PreloadList, masked, proxy,
    value::{self, bytes, integer, seconds, text},
};
use crate::{
    broker::factory::declarations::{self, Declarations},
    connector::Scope,
    model::{TopicName, quota::Quota},
    util::{proxy_protocol::Balancers, text_file::scalar::boolean},
};

/// Prefix of a key's name in the environment.
pub const ENVIRONMENT_PREFIX: &str = "CONNECTORS_GCP_";
/// The file that `SIGNING_SECRET_FILE` defaults to.
pub(crate) const SIGNING_SECRET_NAME: &str = "signing-secret.key";

/// One thing that can be set.
pub struct Key {
    /// Name without the environment's prefix; in a file it may be written in lower case.
    pub name: &'static str,
    /// The values it takes, as a text that follows "must be".
    pub range: &'static str,
    /// What it does, for the manual.
    pub about: &'static str,
    /// Checks and stores a value; false when it is out of range.
    pub(super) set: fn(&mut Config, &str) -> bool,
    /// The value in force, secrets masked.
    pub(super) get: fn(&Config) -> String,
}

/// Longest time any setting in seconds can say; far beyond use, and safe to add to a clock.
const MOST_SECONDS: u64 = u32::MAX as u64;
/// Largest count any setting can say, for the same reason.
const MOST: u64 = u32::MAX as u64;
/// Most bytes a limit can say: a tebibyte, which is still exact as a floating-point rate.
const MOST_BYTES: u64 = 1 << 40;
/// gRPC's length prefix and protobuf itself end here.
const MOST_MESSAGE_BYTES: u64 = i32::MAX as u64;

/// Stores a parsed value, if there is one.
fn store<T>(place: &mut T, value: Option<T>) -> bool {
    value.map(|value| *place = value).is_some()
}

fn joined(pairs: &[(String, String)]) -> String {
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

/// Every key, in the order of the manual.
pub static KEYS: &[Key] = &[
    Key {
        name: "PORT",
        range: "0..65535 (0 picks a free port and prints it)",
        about: "Port for gRPC and REST.",
        set: |s, v| store(&mut s.api.port, integer(v, 0..=65_535)),
        get: |s| s.api.port.to_string(),
    },
    Key {
        name: "BIND",
        range: "IP addresses separated by commas, or localhost",
        about: "Addresses to listen on. `localhost` means 127.0.0.1 and ::1. Use `0.0.0.0` or `[::]` to accept remote \
                connections.",
        set: |s, v| store(&mut s.api.bind, value::Bind::parse(v)),
        get: |s| s.api.bind.to_string(),
    },
    Key {
        name: "ADMIN_ADDRESS",
        range: "an IP address with a port, such as 127.0.0.1:9090 or [::]:9090, or empty",
        about: "Address for the console, metrics, `/readyz` and `/livez`. Empty disables it.",
        set: |s, v| store(&mut s.admin.address, value::admin(v)),
        get: |s| s.admin.address.map(|address| address.to_string()).unwrap_or_default(),
    },
    Key {
        name: "ADMIN_PASSWORD_FILE",
        range: "the path of a file, or empty",
        about: "File with the console password, at least 12 bytes. Without it, see ADMIN_REQUIRE_CREDENTIALS. \
                Reloaded automatically.",
        set: |s, v| store(&mut s.admin.password_file, text(v).map(Into::into)),
        get: |s| s.admin.password_file.display().to_string(),
    },
    Key {
        name: "ADMIN_HOSTS",
        range: "host names separated by commas, or empty",
        about: "Host names allowed for the console, in addition to IP addresses and localhost.",
        set: |s, v| {
            store(&mut s.admin.hosts, value::texts(v).map(|names| names.iter().map(|n| n.to_ascii_lowercase()).collect()))
        },
        get: |s| s.admin.hosts.join(","),
    },
    Key {
        name: "PROXY_PROTOCOL_FROM",
        range: "IP addresses or networks such as 10.0.0.0/24, separated by commas, or empty",
        about: "Load balancers that may name a connection's client with the PROXY protocol, on every port. They may also omit it.",
        set: |s, v| store(&mut s.api.balancers, value::texts(v).and_then(|items| Balancers::parse(&items))),
        get: |s| s.api.balancers.to_string(),
    },
    Key {
        name: "ADMIN_TLS_CERT_FILE",
        range: "the path of a PEM file, or empty",
        about: "Certificate chain for HTTPS on ADMIN_ADDRESS and CONSOLE_ADDRESS; empty for plain HTTP. Reloaded automatically.",
        set: |s, v| store(&mut s.admin.tls.certificate, text(v).map(Into::into)),
        get: |s| s.admin.tls.certificate.display().to_string(),
    },
    Key {
        name: "ADMIN_TLS_KEY_FILE",
        range: "the path of a PEM file, or empty",
        about: "Private key for ADMIN_TLS_CERT_FILE.",
        set: |s, v| store(&mut s.admin.tls.key, text(v).map(Into::into)),
        get: |s| s.admin.tls.key.display().to_string(),
    },
    Key {
        name: "ADMIN_REQUIRE_CREDENTIALS",
        range: "true or false",
        about: "Require credentials for the console and the admin API on `ADMIN_ADDRESS`, even without a password or single \
                sign-on. If unset, they are required with `AUTH=enforce`.",
        set: |s, v| store(&mut s.admin.requires_credentials, boolean(v).map(Some)),
        get: |s| s.admin.requires_credentials.map(|required| required.to_string()).unwrap_or_default(),
    },
    Key {
        name: "CONSOLE_ADDRESS",
        range: "an IP address with a port, such as 0.0.0.0:9091, or empty",
        about: "A second address for the console and the admin API, which always requires credentials and has no `/metrics`. \
                Requires `AUTH=enforce`.",
        set: |s, v| store(&mut s.admin.console_address, value::admin(v)),
        get: |s| s.admin.console_address.map(|address| address.to_string()).unwrap_or_default(),
    },
    Key {
        name: "CONSOLE_URL",
        range: "an http or https URL without a path, or empty",
        about: "Where browsers reach the console, for single sign-on. Its host is allowed in addition to ADMIN_HOSTS.",
        set: |s, v| store(&mut s.admin.sign_on.console_url, value::console_url(v)),
        get: |s| s.admin.sign_on.console_url.clone(),
    },
    Key {
        name: "CONSOLE_OIDC_ISSUER",
        range: "one of AUTH_OIDC_ISSUERS, or empty",
        about: "The identity provider for single sign-on to the console.",
        set: |s, v| store(&mut s.admin.sign_on.issuer, text(v)),
        get: |s| s.admin.sign_on.issuer.clone(),
    },
    Key {
        name: "CONSOLE_OIDC_CLIENT_ID",
        range: "a string, or empty",
        about: "The console's client ID at that provider.",
        set: |s, v| store(&mut s.admin.sign_on.client_id, text(v)),
        get: |s| s.admin.sign_on.client_id.clone(),
    },
    Key {
        name: "CONSOLE_OIDC_CLIENT_SECRET_FILE",
        range: "the path of a file, or empty",
        about: "File with the client secret; empty for a public client. Read for each sign-in.",
        set: |s, v| store(&mut s.admin.sign_on.client_secret_file, text(v).map(Into::into)),
        get: |s| s.admin.sign_on.client_secret_file.display().to_string(),
    },
    Key {
        name: "CONSOLE_OIDC_SCOPES",
        range: "strings separated by commas, or empty",
        about: "Scopes that the console requests in addition to `openid`. Some providers need `groups`.",
        set: |s, v| store(&mut s.admin.sign_on.scopes, value::texts(v)),
        get: |s| s.admin.sign_on.scopes.join(","),
    },
    Key {
        name: "OTLP_ENDPOINT",
        range: "an http or https URL without a trailing slash, such as http://localhost:4317, or empty",
        about: "OpenTelemetry collector that receives metrics and traces.",
        set: |s, v| store(&mut s.telemetry.endpoint, value::issuer(v)),
        get: |s| s.telemetry.endpoint.clone(),
    },
    Key {
        name: "OTLP_PROTOCOL",
        range: "grpc or http",
        about: "Export protocol: gRPC (usually port 4317) or protobuf over HTTP (4318).",
        set: |s, v| store(&mut s.telemetry.protocol, value::otlp_protocol(v)),
        get: |s| value::otlp_protocol_name(s.telemetry.protocol).into(),
    },
    Key {
        name: "OTLP_HEADERS",
        range: "name=value pairs separated by commas, or empty",
        about: "Headers sent to the collector, such as credentials. Masked by check-config.",
        set: |s, v| store(&mut s.telemetry.headers, value::headers(v)),
        get: |s| s.telemetry.headers.iter().map(|(name, _)| format!("{name}=***")).collect::<Vec<_>>().join(","),
    },
    Key {
        name: "OTLP_HEADERS_FILE",
        range: "the path of a file, or empty",
        about: "File with headers that add to or override OTLP_HEADERS, in the same format or one per line. Reloaded automatically.",
        set: |s, v| store(&mut s.telemetry.headers_file, text(v).map(Into::into)),
        get: |s| s.telemetry.headers_file.display().to_string(),
    },
    Key {
        name: "OTLP_CA_FILE",
        range: "the path of a PEM file, or empty",
        about: "CA certificates for the collector, in addition to the system's. Reloaded automatically.",
        set: |s, v| store(&mut s.telemetry.ca_file, text(v).map(Into::into)),
        get: |s| s.telemetry.ca_file.display().to_string(),
    },
    Key {
        name: "OTLP_METRICS_SECONDS",
        range: "0..86400 (0 sends no metrics)",
        about: "Interval between metric exports.",
        set: |s, v| store(&mut s.telemetry.metrics_seconds, seconds(v, 0..=86_400)),
        get: |s| s.telemetry.metrics_seconds.to_string(),
    },
    Key {
        name: "OTLP_TRACES",
        range: "off, or a number from 0 to 1",
        about: "Sampling ratio for requests without a trace context. Unless this is `off`, traces that clients sample are \
                always recorded.",
        set: |s, v| store(&mut s.telemetry.traces, value::traces(v)),
        get: |s| s.telemetry.traces.map_or_else(|| "off".into(), |ratio| ratio.to_string()),
    },
    Key {
        name: "OTLP_RESOURCE_ATTRIBUTES",
        range: "name=value pairs separated by commas, or empty",
        about: "Resource attributes that add to or override `service.name` (landline), `service.instance.id` (the node ID) and \
                `service.version`.",
        set: |s, v| store(&mut s.telemetry.attributes, value::pairs(v)),
        get: |s| s.telemetry.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(","),
    },
    Key {
        name: "BROKER_URL",
        range: "embedded:PATH, memory:, postgres://, redis://, rediss://, redis+cluster://, rediss+cluster://, redis+sentinel:// or rediss+sentinel:// (or valkey for redis)",
        about: "Where messages and resources are stored.",
        set: |s, v| store(&mut s.broker.address, value::BrokerAddress::parse(v)),
        get: |s| s.broker.to_string(),
    },
    Key {
        name: "BROKER_URL_FILE",
        range: "the path of a file, or empty",
        about: "File that contains BROKER_URL. Its users and passwords are reloaded automatically.",
        set: |s, v| store(&mut s.broker.url_file, text(v).map(Into::into)),
        get: |s| s.broker.url_file.display().to_string(),
    },
    Key {
        name: "MOVE_FROM",
        range: "the path of a directory, or empty",
        about: "Data directory of the embedded broker that `landline move` copies to BROKER_URL. A node is not ready until then.",
        set: |s, v| store(&mut s.broker.move_from, text(v).map(Into::into)),
        get: |s| s.broker.move_from.display().to_string(),
    },
    Key {
        name: "DURABILITY",
        range: "none, fsync or replicas:N (N from 1 to 16)",
        about: "What a publish or ack waits for before it is confirmed: nothing, a disk sync, or N replicas (Redis and PostgreSQL). Redis replicas are awaited unless this is none. If unset, the embedded broker syncs, and a node rejects a Redis or PostgreSQL on which one failure would lose messages; fsync rejects any server that does not sync every write.",
        set: |s, v| store(&mut s.broker.durability, Durability::parse(v).map(Some)),
        get: |s| s.broker.durability.map(|durability| durability.to_string()).unwrap_or_default(),
    },
    Key {
        name: declarations::SETTING,
        range: declarations::FORM,
        about: "What you vouch for where a node cannot verify that Redis or PostgreSQL keeps confirmed messages, or the loss that you accept. The error that rejects a server names the declaration for it.",
        set: |s, v| store(&mut s.broker.declarations, Declarations::parse(v)),
        get: |s| s.broker.declarations.to_string(),
    },
    Key {
        name: "REDIS_STREAMS",
        range: "true or false",
        about: "Connect topics and subscriptions labelled `redis-stream=true` to plain Redis streams, which IAM does not protect.",
        set: |s, v| store(&mut s.connector.redis_streams, boolean(v)),
        get: |s| s.connector.redis_streams.to_string(),
    },
    Key {
        name: "REDIS_STREAMS_MAX_LENGTH",
        range: "1..4294967295",
        about: "Number of entries at which delivery to a subscription's Redis stream pauses.",
        set: |s, v| store(&mut s.connector.redis_streams_max_length, integer(v, 1..=MOST)),
        get: |s| s.connector.redis_streams_max_length.to_string(),
    },
    Key {
        name: "TLS_CERT_FILE",
        range: "the path of a PEM file, or empty",
        about: "Server certificate chain. When set, the API port accepts only TLS. TLS files are reloaded automatically.",
        set: |s, v| store(&mut s.api.tls.certificate, text(v).map(Into::into)),
        get: |s| s.api.tls.certificate.display().to_string(),
    },
    Key {
        name: "TLS_KEY_FILE",
        range: "the path of a PEM file, or empty",
        about: "Private key for the server certificate.",
        set: |s, v| store(&mut s.api.tls.key, text(v).map(Into::into)),
        get: |s| s.api.tls.key.display().to_string(),
    },
    Key {
        name: "TLS_CLIENT_CA_FILE",
        range: "the path of a PEM file, or empty",
        about: "CA certificates for verifying client certificates.",
        set: |s, v| store(&mut s.api.tls.client_roots, text(v).map(Into::into)),
        get: |s| s.api.tls.client_roots.display().to_string(),
    },
    Key {
        name: "TLS_CLIENT_AUTH",
        range: "off, optional or required",
        about: "Whether clients must present a certificate (mutual TLS).",
        set: |s, v| store(&mut s.api.tls.client_auth, value::client_auth(v)),
        get: |s| value::client_auth_name(s.api.tls.client_auth).into(),
    },
    Key {
        name: "AUTH",
        range: "off, audit, enforce, or empty (off if all addresses are loopback)",
        about: "Authentication and authorization mode. `audit` allows all requests and logs those that `enforce` would deny. \
                Required with an address other than loopback, AUTH_KEYS_FILE, AUTH_ADMINS, AUTH_OIDC_ISSUERS, or grants in \
                AUTH_POLICY_FILE.",
        set: |s, v| store(&mut s.auth.mode, value::auth_mode(v)),
        get: |s| s.auth.mode.map_or("", value::auth_mode_name).into(),
    },
    Key {
        name: "AUTH_ADMINS",
        range: "members separated by commas, such as serviceAccount:EMAIL or user:EMAIL, or empty",
        about: "Principals with full access to all projects.",
        set: |s, v| store(&mut s.auth.admins, value::members(v)),
        get: |s| s.auth.admins.join(","),
    },
    Key {
        name: "AUTH_POLICY_FILE",
        range: "the path of a .yaml, .yml, .toml or .json file, or empty",
        about: "Project-level IAM role bindings and quotas. Reloaded automatically.",
        set: |s, v| store(&mut s.auth.policy_file, text(v).map(Into::into)),
        get: |s| s.auth.policy_file.display().to_string(),
    },
    Key {
        name: "AUTH_KEYS_FILE",
        range: "the path of a file, or empty (keys.json in the embedded broker's directory)",
        about: "File that stores the public keys from `landline keys create`. Must be the same on every node. Reloaded \
                automatically.",
        set: |s, v| store(&mut s.auth.keys_file, text(v).map(Into::into)),
        get: |s| s.auth.keys_file.display().to_string(),
    },
    Key {
        name: "SIGNING_SECRET_FILE",
        range: "the path of a file, or empty (signing-secret.key in the directory of AUTH_KEYS_FILE, if it exists)",
        about: "Secret of at least 32 random characters, without which a copy of the broker is enough to create access tokens and \
                push tokens. Must be the same on every node.",
        set: |s, v| store(&mut s.signing_secret_file, text(v).map(Into::into)),
        get: |s| s.signing_secret_file.display().to_string(),
    },
    Key {
        name: "AUTH_OIDC_ISSUERS",
        range: "https:// URLs separated by commas, each optionally followed by = and a URL or file of its keys, or empty",
        about: "OpenID Connect providers whose tokens are accepted.",
        set: |s, v| store(&mut s.auth.issuers, value::issuers(v)),
        get: |s| s.auth.issuers.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    },
    Key {
        name: "AUTH_AUDIENCES",
        range: "strings separated by commas, or empty",
        about: "Accepted token audiences (the `aud` claim).",
        set: |s, v| store(&mut s.auth.audiences, value::texts(v)),
        get: |s| s.auth.audiences.join(","),
    },
    Key {
        name: "AUTH_OIDC_CA_FILE",
        range: "the path of a PEM file, or empty",
        about: "CA certificates for the OpenID Connect providers, in addition to the system's. Reloaded automatically.",
        set: |s, v| store(&mut s.auth.issuer_roots, text(v).map(Into::into)),
        get: |s| s.auth.issuer_roots.display().to_string(),
    },
    Key {
        name: "AUTH_OIDC_TOKEN_FILES",
        range: "ISSUER=PATH pairs separated by commas, or empty",
        about: "Bearer token files for identity providers that require one to fetch their keys, such as a Kubernetes API server.",
        set: |s, v| store(&mut s.auth.issuer_token_files, value::pairs(v)),
        get: |s| joined(&s.auth.issuer_token_files),
    },
    Key {
        name: "AUTH_OIDC_GROUPS_CLAIMS",
        range: "ISSUER=CLAIM pairs separated by commas, or empty",
        about: "The claim that lists a caller's groups, by default `groups`. With an empty CLAIM, the issuer gives none.",
        set: |s, v| store(&mut s.auth.claims.groups_claims, value::pairs(v)),
        get: |s| joined(&s.auth.claims.groups_claims),
    },
    Key {
        name: "AUTH_OIDC_GROUPS_PREFIXES",
        range: "ISSUER=PREFIX pairs separated by commas, or empty",
        about: "A prefix for the issuer's `group:` principals, such as `partner:`. Of several issuers, all but one need a \
                prefix. To share names instead, give each an empty PREFIX.",
        set: |s, v| store(&mut s.auth.claims.groups_prefixes, value::pairs(v)),
        get: |s| joined(&s.auth.claims.groups_prefixes),
    },
    Key {
        name: "AUTH_OIDC_EMAIL_CLAIMS",
        range: "ISSUER=CLAIM pairs separated by commas, or empty",
        about: "The claim with a caller's address, by default a verified `email`. With an empty CLAIM, the issuer gives none.",
        set: |s, v| store(&mut s.auth.claims.email_claims, value::pairs(v)),
        get: |s| joined(&s.auth.claims.email_claims),
    },
    Key {
        name: "AUTH_OIDC_EMAIL_PREFIXES",
        range: "ISSUER=PREFIX pairs separated by commas, or empty",
        about: "A prefix for the issuer's `user:` and `domain:` principals. It must end with a colon. Required as \
                AUTH_OIDC_GROUPS_PREFIXES is.",
        set: |s, v| store(&mut s.auth.claims.email_prefixes, value::pairs(v)),
        get: |s| joined(&s.auth.claims.email_prefixes),
    },
    Key {
        name: "AUDIT_TOPIC",
        range: "a full topic name, such as projects/ops/topics/audit, or empty",
        about: "Topic that receives the audit log, in addition to the node's log. Enables the Activity page and `landline audit`.",
        set: |s, v| store(&mut s.audit_topic, (!v.is_empty()).then(|| TopicName::parse(v)).transpose().ok()),
        get: |s| s.audit_topic.as_ref().map(ToString::to_string).unwrap_or_default(),
    },
    Key {
        name: "UNDO_WINDOW",
        range: "a duration of up to 31 days, such as 1d or 90m, or empty",
        about: "How long `landline undo` can undo a purge, a detach, or the deletion of a subscription or topic.",
        set: |s, v| store(&mut s.connector.undo_window, value::undo_window(v)),
        get: |s| match s.connector.undo_window {
            window if window.is_zero() => String::new(),
            window => humantime::format_duration(window).to_string(),
        },
    },
    Key {
        name: "LIMIT_REQUESTS_PER_SECOND",
        range: "0..4294967295 (0 means no limit)",
        about: "Maximum requests per second per project, on each node. A stream counts as one request. Acks and extensions of valid leases are never rejected.",
        set: |s, v| store(s.auth.limits.of_mut(Quota::RequestsPerSecond), integer(v, 0..=MOST)),
        get: |s| s.auth.limits.of(Quota::RequestsPerSecond).to_string(),
    },
    Key {
        name: "LIMIT_PUBLISH_BYTES_PER_SECOND",
        range: "0..1099511627776 (0 means no limit)",
        about: "Maximum published bytes per second per project, on each node.",
        set: |s, v| store(s.auth.limits.of_mut(Quota::PublishBytesPerSecond), bytes(v, 0..=MOST_BYTES)),
        get: |s| s.auth.limits.of(Quota::PublishBytesPerSecond).to_string(),
    },
    Key {
        name: "LIMIT_TOPICS",
        range: "0..1000000 (0 means no limit)",
        about: "Maximum topics per project.",
        set: |s, v| store(s.auth.limits.of_mut(Quota::Topics), integer(v, 0..=1_000_000)),
        get: |s| s.auth.limits.of(Quota::Topics).to_string(),
    },
    Key {
        name: "LIMIT_SUBSCRIPTIONS",
        range: "0..1000000 (0 means no limit)",
        about: "Maximum subscriptions per project.",
        set: |s, v| store(s.auth.limits.of_mut(Quota::Subscriptions), integer(v, 0..=1_000_000)),
        get: |s| s.auth.limits.of(Quota::Subscriptions).to_string(),
    },
    Key {
        name: "LIMIT_BACKLOG_BYTES",
        range: "0..1099511627776 (0 means no limit)",
        about: "Maximum total backlog per project, above which publishes are rejected. Enforcement lags by a few seconds.",
        set: |s, v| store(s.auth.limits.of_mut(Quota::BacklogBytes), bytes(v, 0..=MOST_BYTES)),
        get: |s| s.auth.limits.of(Quota::BacklogBytes).to_string(),
    },
    Key {
        name: "LIMIT_STORED_BYTES",
        range: "0..1099511627776 (0 means no limit)",
        about: "Maximum bytes that a project keeps in backlogs, retention, snapshots and for undo, above which publishes that add to \
                them are rejected. Enforcement lags by a few seconds.",
        set: |s, v| store(s.auth.limits.of_mut(Quota::StoredBytes), bytes(v, 0..=MOST_BYTES)),
        get: |s| s.auth.limits.of(Quota::StoredBytes).to_string(),
    },
    Key {
        name: "DEFAULT_ACK_DEADLINE_SECONDS",
        range: "10..600",
        about: "Ack deadline for subscriptions created without one; at least 60 with exactly-once delivery.",
        set: |s, v| store(&mut s.connector.default_ack_deadline_seconds, seconds(v, 10..=600)),
        get: |s| s.connector.default_ack_deadline_seconds.to_string(),
    },
    Key {
        name: "MAX_OUTSTANDING_MESSAGES",
        range: "1..4294967295",
        about: "Maximum outstanding messages per stream if the client sets no limit.",
        set: |s, v| store(&mut s.connector.max_outstanding_messages, integer(v, 1..=MOST)),
        get: |s| s.connector.max_outstanding_messages.to_string(),
    },
    Key {
        name: "MAX_INFLIGHT_PER_SUBSCRIPTION",
        range: "1..4294967295",
        about: "Maximum messages in flight per subscription, across all streams and nodes.",
        set: |s, v| store(&mut s.connector.max_inflight_per_subscription, integer(v, 1..=MOST)),
        get: |s| s.connector.max_inflight_per_subscription.to_string(),
    },
    Key {
        name: "STREAM_CLOSE_SECONDS",
        range: "1..4294967295",
        about: "Age at which a StreamingPull stream is closed with UNAVAILABLE, with 10% jitter. Clients reconnect \
                automatically.",
        set: |s, v| store(&mut s.connector.stream_close_seconds, seconds(v, 1..=MOST_SECONDS)),
        get: |s| s.connector.stream_close_seconds.to_string(),
    },
    Key {
        name: "MAX_MESSAGE_BYTES",
        range: "1..2147483647",
        about: "Maximum size of a message's data. A value above the default has no effect, because a publish request is limited to 10 MB.",
        set: |s, v| store(&mut s.connector.max_message_bytes, bytes(v, 1..=MOST_MESSAGE_BYTES)),
        get: |s| s.connector.max_message_bytes.to_string(),
    },
    Key {
        name: "MAX_CONCURRENT_STREAMS",
        range: "1..2147483647",
        about: "Maximum HTTP/2 streams per connection.",
        set: |s, v| store(&mut s.api.max_concurrent_streams, integer(v, 1..=i32::MAX as u64)),
        get: |s| s.api.max_concurrent_streams.to_string(),
    },
    Key {
        name: "MAX_CONNECTIONS",
        range: "1..1048576",
        about: "Maximum connections per node, not counting those retired by age. Additional connections are closed immediately.",
        set: |s, v| store(&mut s.api.max_connections, integer(v, 1..=1_048_576)),
        get: |s| s.api.max_connections.to_string(),
    },
    Key {
        name: "MAX_CONNECTION_AGE_SECONDS",
        range: "0..4294967295 (0 means no limit), or empty",
        about: "Age at which a client is asked to reconnect, with 10% jitter. Defaults to 300 or STREAM_CLOSE_SECONDS, whichever \
                is lower, and to no limit with the embedded broker or `EXACTLY_ONCE_SCOPE=node`.",
        set: |s, v| {
            let age = if v.is_empty() { Some(None) } else { seconds(v, 0..=MOST_SECONDS).map(Some) };
            store(&mut s.api.max_connection_age_seconds, age)
        },
        get: |s| s.api.max_connection_age_seconds.map(|seconds| seconds.to_string()).unwrap_or_default(),
    },
    Key {
        name: "MAX_ACK_EXTENSION_SECONDS",
        range: "0..3600 (0 means no limit)",
        about: "Maximum total duration of a lease, including ack deadline extensions.",
        set: |s, v| store(&mut s.connector.max_ack_extension_seconds, seconds(v, 0..=3600)),
        get: |s| s.connector.max_ack_extension_seconds.to_string(),
    },
    Key {
        name: "MIN_ACK_EXTENSION_SECONDS",
        range: "0..10",
        about: "Smallest non-zero deadline that ModifyAckDeadline accepts.",
        set: |s, v| store(&mut s.connector.min_ack_extension_seconds, seconds(v, 0..=10)),
        get: |s| s.connector.min_ack_extension_seconds.to_string(),
    },
    Key {
        name: "NACK_BYPASSES_BACKOFF",
        range: "true or false",
        about: "Redeliver nacked messages immediately, even with a retry policy.",
        set: |s, v| store(&mut s.connector.nack_bypasses_backoff, boolean(v)),
        get: |s| s.connector.nack_bypasses_backoff.to_string(),
    },
    Key {
        name: "EXACTLY_ONCE_SCOPE",
        range: "cluster or node",
        about: "Which nodes accept an exactly-once ack ID: any node, or only the one that delivered the message.",
        set: |s, v| store(&mut s.connector.exactly_once_scope, value::scope(v)),
        get: |s| match s.connector.exactly_once_scope {
            Scope::Cluster => "cluster".into(),
            Scope::Node => "node".into(),
        },
    },
    Key {
        name: "ORDERED_REDELIVERY",
        range: "unacked or all",
        about: "Which later messages of an ordering key are redelivered with a failed one. `all` includes acknowledged ones, as at Google.",
        set: |s, v| store(&mut s.connector.redeliver_acked_successors, value::ordered_redelivery(v)),
        get: |s| if s.connector.redeliver_acked_successors { "all" } else { "unacked" }.into(),
    },
    Key {
        name: "NODE_ID",
        range: "up to 64 of A-Z a-z 0-9 . _ - (empty: random, stored in the embedded broker's directory)",
        about: "Identifies this node in ack IDs.",
        set: |s, v| store(&mut s.connector.node_id, value::node_id(v)),
        get: |s| s.connector.node_id.clone(),
    },
    Key {
        name: "ENABLE_REFLECTION",
        range: "true or false",
        about: "Enable gRPC reflection for tools such as grpcurl.",
        set: |s, v| store(&mut s.api.enable_reflection, boolean(v)),
        get: |s| s.api.enable_reflection.to_string(),
    },
    Key {
        name: "CORS_ORIGINS",
        range: "origins separated by commas, such as https://app.example.com or localhost (any port), or *, or empty (none)",
        about: "Origins allowed to call the REST API from a browser. Use `*` only with `AUTH=enforce`.",
        set: |s, v| store(&mut s.api.cors_origins, value::origins(v)),
        get: |s| s.api.cors_origins.join(","),
    },
    Key {
        name: "ADVERTISED_ENDPOINT",
        range: "host:port, or empty",
        about: "Address at which clients reach Landline. Used in key files, as a token audience and in the startup log.",
        set: |s, v| store(&mut s.api.advertised_endpoint, value::endpoint(v)),
        get: |s| s.api.advertised_endpoint.clone(),
    },
    Key {
        name: "PUSH_INTERNAL_NETWORKS",
        range: "allow or deny",
        about: "Whether push endpoints may be on localhost or private networks. If unset, both are allowed, except for \
                localhost with `AUTH=enforce`. Link-local addresses are always denied.",
        set: |s, v| store(&mut s.push.internal_networks, value::allowed(v).map(Some)),
        get: |s| s.push.internal_networks.map_or("", |is_allowed| if is_allowed { "allow" } else { "deny" }).into(),
    },
    Key {
        name: "PUSH_CA_FILE",
        range: "the path of a PEM file, or empty",
        about: "CA certificates for push endpoints, in addition to the system's. Reloaded automatically.",
        set: |s, v| store(&mut s.push.ca_file, text(v).map(Into::into)),
        get: |s| s.push.ca_file.display().to_string(),
    },
    Key {
        name: "PUSH_PROXY",
        range: "http://[USER:PASSWORD@]HOST:PORT, or empty",
        about: "HTTP proxy for push requests. `HTTPS_PROXY` does not apply to them.",
        set: |s, v| store(&mut s.push.proxy, proxy::url(v)),
        get: |s| masked(&s.push.proxy),
    },
    Key {
        name: "PUSH_NO_PROXY",
        range: "domains, IP addresses and CIDR ranges separated by commas, without ports, or empty",
        about: "Push endpoints that are reached without PUSH_PROXY. A domain includes its subdomains.",
        set: |s, v| store(&mut s.push.no_proxy, proxy::exceptions(v)),
        get: |s| s.push.no_proxy.clone(),
    },
    Key {
        name: "PUSH_ISSUER",
        range: "an http or https URL without a trailing slash, or empty",
        about: "Issuer of push tokens and base URL of their public keys. Defaults to ADVERTISED_ENDPOINT, or localhost and the \
                port.",
        set: |s, v| store(&mut s.push.issuer, value::issuer(v)),
        get: |s| s.push.issuer.clone(),
    },
    Key {
        name: "EXPORTS_FILE",
        range: "the path of a YAML or JSON file, or empty",
        about: "Buckets and datasets that export subscriptions may write to. Reloaded automatically.",
        set: |s, v| store(&mut s.exports_file, text(v).map(Into::into)),
        get: |s| s.exports_file.display().to_string(),
    },
    Key {
        name: "ENCRYPTION_KEYS_FILE",
        range: "the path of a YAML or JSON file, or empty",
        about: "Keys that encrypt the data of messages. If the file is lost, so are the messages. Reloaded automatically.",
        set: |s, v| store(&mut s.encryption_keys_file, text(v).map(Into::into)),
        get: |s| s.encryption_keys_file.display().to_string(),
    },
    Key {
        name: "MEMORY_LIMIT_BYTES",
        range: "0 (the container's limit), or a size from 128MiB to 1TiB",
        about: "Memory that the node's pools and caches are sized from. Without a container limit, 0 means 1GiB. Give a node at \
                least 256MiB, or 512MiB with transforms.",
        set: |s, v| store(&mut s.memory_limit, bytes(v, 0..=0).or_else(|| bytes(v, 128 << 20..=MOST_BYTES))),
        get: |s| s.memory_limit.to_string(),
    },
    Key {
        name: "WORKERS",
        range: "0..256 (0 means one per core)",
        about: "Number of threads that serve connections.",
        set: |s, v| store(&mut s.api.workers, integer(v, 0..=256)),
        get: |s| s.api.workers.to_string(),
    },
    Key {
        name: "DRAIN_DELAY_SECONDS",
        range: "0..600",
        about: "How long a stopping node keeps serving while it reports NOT_SERVING, so that load balancers can remove it.",
        set: |s, v| store(&mut s.drain.delay_seconds, seconds(v, 0..=600)),
        get: |s| s.drain.delay_seconds.to_string(),
    },
    Key {
        name: "DRAIN_SECONDS",
        range: "0..3600",
        about: "How long shutdown (SIGTERM, SIGINT) waits for requests in flight. A second signal exits immediately.",
        set: |s, v| store(&mut s.drain.seconds, seconds(v, 0..=3600)),
        get: |s| s.drain.seconds.to_string(),
    },
    Key {
        name: "LOG",
        range: "off, error, warn, info, debug, trace, or target=level items separated by commas",
        about: "Log level. Logs go to standard error.",
        set: |s, v| store(&mut s.log.filter, value::log_filter(v)),
        get: |s| s.log.filter.clone(),
    },
    Key {
        name: "LOG_FORMAT",
        range: "text or json",
        about: "Log format.",
        set: |s, v| store(&mut s.log.format, value::LogFormat::parse(v)),
        get: |s| s.log.format.to_string(),
    },
    Key {
        name: "PRELOAD",
        range: "project,topic:subscription:...,topic... with valid IDs; several projects are separated by semicolons",
        about: "Topics and subscriptions to create at startup.",
        set: |s, v| store(&mut s.preload.list, PreloadList::parse(v)),
        get: |s| s.preload.list.to_string(),
    },
    Key {
        name: "PRELOAD_FILE",
        range: "the path of a YAML or JSON file, or empty",
        about: "Resource file with schemas, topics, subscriptions and policies to create at startup, in the format of \
                `landline apply`.",
        set: |s, v| store(&mut s.preload.file, text(v).map(Into::into)),
        get: |s| s.preload.file.display().to_string(),
    },
    Key {
        name: "PRELOAD_EXISTING",
        range: "keep, merge or update",
        about: "What a start changes in existing resources: nothing, what has changed in PRELOAD_FILE since the last start, or \
                whatever differs from that file. No resource is deleted.",
        set: |s, v| store(&mut s.preload.existing, value::PreloadMode::parse(v)),
        get: |s| s.preload.existing.to_string(),
    },
];

/// The keys that hold the path of a file, each with that path. Those that are empty are left out.
pub(crate) fn file_paths(config: &Config) -> impl Iterator<Item = (&'static Key, String)> {
    let files = KEYS.iter().filter(|key| key.name.ends_with("_FILE")).map(|key| (key, (key.get)(config)));
    files.filter(|(_, path)| !path.is_empty())
}

/// The manual's table of settings.
#[cfg_attr(not(test), allow(dead_code, reason = "a test writes the manual with it"))]
pub fn markdown() -> String {
    let defaults = Config::default();
    let mut table = String::from("| Setting | Default | Values | Description |\n|---|---|---|---|\n");
    for key in KEYS {
        let default = (key.get)(&defaults);
        let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
        table += &format!("| {} | {default} | {} | {} |\n", key.name, key.range, key.about);
    }
    table
}
