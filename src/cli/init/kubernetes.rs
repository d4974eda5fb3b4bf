//! The names and the values of the Helm release.

use std::collections::BTreeSet;

use serde_json::{Map, json};

use super::{
    AUDIT_PROJECT,
    arguments::{Cluster, Secret},
    broker::{Broker, Ca},
    database,
    directory::NewFile,
    encryption, kustomization, redis,
    setup::Setup,
    yaml,
};

/// The name of the chart, and by default of the release.
pub(super) const CHART: &str = "landline";
pub(super) const VALUES: &str = "values.yaml";
/// Unmodified applications connect to this port.
pub(super) const SERVICE_PORT: u16 = 443;

const SERVICE_SUFFIXES: [&str; 3] = ["", "-pods", "-console"];

const EMBEDDED: &str = "\
mode: embedded
persistence: {size: 100Gi}
podManagementPolicy: Parallel  # `helm template` does not choose this by itself
";

pub(super) fn namespace(cluster: &Cluster) -> &str {
    cluster.namespace.as_deref().unwrap_or_default()
}

pub(super) fn release(cluster: &Cluster) -> &str {
    cluster.release.as_deref().unwrap_or(CHART)
}

/// The chart's `landline.fullname`, with which the name of every object begins.
pub(super) fn full_name(cluster: &Cluster) -> String {
    let release = release(cluster);
    if release.contains(CHART) { release.to_owned() } else { format!("{release}-{CHART}") }
}

pub(super) fn service_name(cluster: &Cluster) -> String {
    format!("{}.{}", full_name(cluster), namespace(cluster))
}

/// The name by which the chart's backup job and ServiceMonitor verify the admin port.
pub(super) fn admin_name(cluster: &Cluster) -> String {
    format!("{}-pods.{}.svc", full_name(cluster), namespace(cluster))
}

pub(super) fn service_names(cluster: &Cluster) -> Vec<String> {
    let namespace = namespace(cluster);
    let domains =
        [format!(".{namespace}"), format!(".{namespace}.svc"), format!(".{namespace}.svc.cluster.local"), String::new()];

    let services = SERVICE_SUFFIXES.map(|suffix| full_name(cluster) + suffix);
    services.iter().flat_map(|service| domains.iter().map(move |domain| format!("{service}{domain}"))).collect()
}

pub(super) fn files(setup: &Setup, cluster: &Cluster) -> Vec<NewFile> {
    let values = values(setup, cluster) + &encryption::setting(setup);
    let mut files = vec![NewFile::public(VALUES, "the chart's values", values), kustomization::file(setup, cluster)];
    if let Some((kind, name)) = setup.issuer() {
        files.push(NewFile::public("certificate.yaml", "the request to cert-manager", certificate(setup, cluster, kind, name)));
    }
    files
}

pub(super) fn commands(setup: &Setup, cluster: &Cluster) -> Vec<String> {
    let namespace = namespace(cluster);
    let mut commands = vec![
        // Unlike `apply`, these two cannot replace the objects of an existing installation.
        "landline secrets print | kubectl create -f -".to_owned(),
        "kubectl create -k .".to_owned(),
        format!(r#"helm install {} "$CHART" --namespace {namespace} -f {VALUES}"#, release(cluster)),
        format!(
            "kubectl rollout status {}/{} --namespace {namespace} --timeout 5m",
            if Broker::of(setup).is_none() { "statefulset" } else { "deployment" },
            full_name(cluster)
        ),
    ];
    if setup.issuer().is_some() {
        commands.push(format!(
            r"kubectl get secret {} --namespace {namespace} -o 'jsonpath={{.data.ca\.crt}}' | base64 -d >ca.crt",
            Secret::Tls.object(cluster)
        ));
    }
    commands
}

fn values(setup: &Setup, cluster: &Cluster) -> String {
    let image = cluster.image.as_deref().map(image).unwrap_or_default();
    let broker = broker(setup, cluster);
    let durability = match Broker::of(setup) {
        None => String::new(),
        Some(Broker::Postgres) => format!("  {}\n", database::durability(setup, "DURABILITY")),
        Some(Broker::Redis) => format!(
            "  DURABILITY_DECLARATIONS: {}  # redis-setup.sh sets it, but a node cannot verify it before Redis 7.2\n",
            redis::DECLARATION
        ),
    };
    let egress = if Broker::of(setup) == Some(Broker::Redis) {
        format!("  brokerPorts: {}  # of every Redis server and Sentinel\n", yaml(redis::ports(setup)))
    } else {
        other_database_ports(setup)
            .map(|rule| format!("  extraEgress: [{rule}]  # the other database servers\n"))
            .unwrap_or_default()
    };
    let address = cluster.service_ip.map(|ip| format!(", clusterIP: {}", yaml(ip.to_string()))).unwrap_or_default();

    let name = full_name(cluster);
    let mut volumes = vec![(format!("{name}-roles"), "/etc/landline-roles".to_owned())];
    volumes.extend(Ca::of(setup).map(|ca| (ca.config_map(cluster), ca.mount())));
    let sources: String =
        volumes.iter().map(|(name, _)| format!("  - {{name: {name}, configMap: {{name: {name}}}}}\n")).collect();
    let mounts: String =
        volumes.iter().map(|(name, path)| format!("  - {{name: {name}, mountPath: {path}, readOnly: true}}\n")).collect();

    format!(
        r#"# Values for the release {release} in the namespace {namespace}. The certificate contains both names.
{image}{broker}
settings:
{durability}  AUTH: enforce
  AUTH_POLICY_FILE: /etc/landline-roles/policy.yaml  # instead of auth.policy
  AUDIT_TOPIC: projects/{AUDIT_PROJECT}/topics/audit
  LIMIT_STORED_BYTES: 30GiB  # for each project
  PRELOAD_EXISTING: merge  # a change under `preload` also applies to existing resources
  UNDO_WINDOW: 1d  # for purges and deletions
  MIN_ACK_EXTENSION_SECONDS: 1  # some frameworks extend ack deadlines by a few seconds
  ADVERTISED_ENDPOINT: {endpoint}
extraVolumes:
{sources}extraVolumeMounts:
{mounts}
service: {{port: {SERVICE_PORT}{address}}}
tls: {{secretName: {tls}, issuedFor: {service}}}
auth:
  keysSecret: {name}-keys
  signingSecret: {signing}
  admins: {admins}
console:
  passwordSecret: {password}
  service: {{enabled: true}}
  hosts: {hosts}
networkPolicy:
  enabled: true
{egress}
metrics:
  tls: true
  from: [{{namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: monitoring}}}}}}]
  # These two need the Prometheus Operator.
  serviceMonitor: {{enabled: true, labels: {{release: prometheus}}}}
  prometheusRule: {{enabled: true, labels: {{release: prometheus}}}}
backup: {{enabled: true, schedule: "0 3 * * *", keep: 7, persistence: {{size: 100Gi}}}}
"#,
        release = release(cluster),
        namespace = namespace(cluster),
        tls = Secret::Tls.object(cluster),
        signing = Secret::Signing.object(cluster),
        service = service_name(cluster),
        password = Secret::Password.object(cluster),
        endpoint = yaml(setup.endpoint()),
        admins = yaml(vec![format!("serviceAccount:{}", setup.admin_email())]),
        hosts = yaml(console_hosts(setup, cluster)),
    )
}

/// The names of the console that the chart does not allow by itself.
fn console_hosts(setup: &Setup, cluster: &Cluster) -> Vec<String> {
    let mut hosts = setup.site.name.clone();
    hosts.push(format!("{}-console", full_name(cluster)));
    hosts.push(format!("{}-console.{}.svc.cluster.local", full_name(cluster), namespace(cluster)));
    hosts
}

fn image(reference: &str) -> String {
    let (name, digest) = reference.split_once('@').unwrap_or((reference, ""));
    // A colon before the last slash is that of a registry's port.
    let (repository, tag) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((name, ""));

    let parts = [("repository", repository), ("tag", tag), ("digest", digest)];
    let fields: Map<_, _> =
        parts.into_iter().filter(|(_, value)| !value.is_empty()).map(|(key, value)| (key.to_owned(), json!(value))).collect();
    format!("image: {}\n", yaml(fields))
}

pub(super) fn broker(setup: &Setup, cluster: &Cluster) -> String {
    match Broker::of(setup) {
        None => EMBEDDED.to_owned(),
        Some(Broker::Postgres) => postgres(setup, cluster),
        Some(Broker::Redis) => format!("mode: redis\nreplicas: 2\nredis:\n  urlSecret: {}\n", Secret::Redis.object(cluster)),
    }
}

fn postgres(setup: &Setup, cluster: &Cluster) -> String {
    let port = setup.site.postgres.first().map(|(_, port)| *port).unwrap_or_default();
    let ca = Ca::of(setup).map(|ca| format!("    sslrootcert: {}\n", ca.path(setup))).unwrap_or_default();

    format!(
        "mode: postgres
replicas: 2
postgres:
  urlSecret: {secret}
  port: {port}
  parameters:
    sslmode: verify-full
{ca}    max_size: {max_size}  # set this to about 70% of the database's disk
",
        secret = Secret::Database.object(cluster),
        max_size = database::MAX_SIZE
    )
}

/// `postgres.port` opens only the first server's port in the network policy. Returns the rule for the others.
pub(super) fn other_database_ports(setup: &Setup) -> Option<String> {
    let ((_, first), others) = setup.site.postgres.split_first()?;
    let ports: BTreeSet<_> = others.iter().map(|(_, port)| port).filter(|port| *port != first).collect();
    if ports.is_empty() {
        return None;
    }

    let ports: Vec<_> = ports.iter().map(|port| format!("{{port: {port}, protocol: TCP}}")).collect();
    Some(format!("{{ports: [{}]}}", ports.join(", ")))
}

fn certificate(setup: &Setup, cluster: &Cluster, kind: &str, issuer: &str) -> String {
    let names: String = setup.names().into_iter().map(|name| format!("    - {}\n", yaml(name))).collect();
    format!(
        "# The issuer must sign these names and put its CA certificate in the Secret's ca.crt. An ACME issuer does neither.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{name: {name}}}
spec:
  secretName: {secret}
  issuerRef: {{group: cert-manager.io, kind: {kind}, name: {issuer}}}
  subject: {{organizations: [Landline]}}
  usages: [digital signature, key encipherment, server auth]
  dnsNames:
{names}",
        name = full_name(cluster),
        secret = Secret::Tls.object(cluster),
        issuer = yaml(issuer)
    )
}
