//! The values of the Helm release `landline`, and a kustomization that creates its Secrets from the directory's files.

use std::collections::BTreeSet;

use serde_json::{Map, json};

use super::{AUDIT_PROJECT, arguments::Cluster, database, directory::NewFile, setup::Setup, yaml};

pub(super) const APPLY: &str = "kubectl apply -k .";
/// Unmodified applications connect to this port.
pub(super) const SERVICE_PORT: u16 = 443;

const SERVICES: [&str; 3] = ["landline", "landline-pods", "landline-console"];

fn namespace(cluster: &Cluster) -> &str {
    cluster.namespace.as_deref().unwrap_or_default()
}

pub(super) fn service_name(cluster: &Cluster) -> String {
    format!("landline.{}", namespace(cluster))
}

/// The name by which the chart's backup job and ServiceMonitor verify the admin port.
pub(super) fn admin_name(cluster: &Cluster) -> String {
    format!("landline-pods.{}.svc", namespace(cluster))
}

pub(super) fn service_names(cluster: &Cluster) -> Vec<String> {
    let namespace = namespace(cluster);
    let suffixes =
        [format!(".{namespace}"), format!(".{namespace}.svc"), format!(".{namespace}.svc.cluster.local"), String::new()];
    SERVICES.iter().flat_map(|service| suffixes.iter().map(move |suffix| format!("{service}{suffix}"))).collect()
}

pub(super) fn files(setup: &Setup, cluster: &Cluster) -> Vec<NewFile> {
    let mut files = vec![
        NewFile::public("values.yaml", "the chart's values", values(setup, cluster)),
        NewFile::public("kustomization.yaml", "creates the Secrets from these files", kustomization(setup, cluster)),
    ];
    if let Some((kind, name)) = setup.issuer() {
        files.push(NewFile::public("certificate.yaml", "the request to cert-manager", certificate(setup, kind, name)));
    }
    files
}

pub(super) fn commands(setup: &Setup, cluster: &Cluster) -> Vec<String> {
    let namespace = namespace(cluster);
    let mut commands = vec![
        // Unlike `apply`, this cannot replace the Secrets of an existing installation.
        "kubectl create -k . --save-config".to_owned(),
        format!(r#"helm install landline "$CHART" --namespace {namespace} -f values.yaml"#),
        format!(
            "kubectl rollout status {}/landline --namespace {namespace} --timeout 5m",
            if setup.site.postgres.is_empty() { "statefulset" } else { "deployment" }
        ),
    ];
    if setup.issuer().is_some() {
        commands.push(format!(
            r"kubectl get secret landline-tls --namespace {namespace} -o 'jsonpath={{.data.ca\.crt}}' | base64 -d >ca.crt"
        ));
    }
    commands
}

fn values(setup: &Setup, cluster: &Cluster) -> String {
    let has_database = !setup.site.postgres.is_empty();
    let image = cluster.image.as_deref().map(image).unwrap_or_default();
    let broker = if has_database { postgres(setup) } else { "mode: embedded\npersistence: {size: 100Gi}\n".to_owned() };
    let durability = if has_database { format!("  {}\n", database::durability(setup, "DURABILITY")) } else { String::new() };
    let address = cluster.service_ip.map(|ip| format!(", clusterIP: {}", yaml(ip.to_string()))).unwrap_or_default();

    let mut volumes = vec![("landline-roles", "/etc/landline-roles")];
    if setup.site.postgres_ca_file.is_some() {
        volumes.push(("landline-postgres-ca", "/etc/postgres-ca"));
    }
    let sources: String =
        volumes.iter().map(|(name, _)| format!("  - {{name: {name}, configMap: {{name: {name}}}}}\n")).collect();
    let mounts: String =
        volumes.iter().map(|(name, path)| format!("  - {{name: {name}, mountPath: {path}, readOnly: true}}\n")).collect();

    format!(
        r#"# Values for the release landline in the namespace {namespace}. The certificate contains both names.
{image}{broker}
settings:
{durability}  AUTH: enforce
  AUTH_POLICY_FILE: /etc/landline-roles/policy.yaml  # instead of auth.policy
  AUDIT_TOPIC: projects/{AUDIT_PROJECT}/topics/audit
  LIMIT_STORED_BYTES: 30GiB  # for each project
  UNDO_WINDOW: 1d  # for purges and deletions
  MIN_ACK_EXTENSION_SECONDS: 1  # some frameworks extend ack deadlines by a few seconds
  ADVERTISED_ENDPOINT: {endpoint}
extraVolumes:
{sources}extraVolumeMounts:
{mounts}
service: {{port: {SERVICE_PORT}{address}}}
tls: {{secretName: landline-tls}}
auth:
  keysSecret: landline-keys
  admins: {admins}
console:
  passwordSecret: landline-console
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
        namespace = namespace(cluster),
        endpoint = yaml(setup.endpoint()),
        admins = yaml(vec![format!("serviceAccount:{}", setup.admin_email())]),
        hosts = yaml(console_hosts(setup, cluster)),
        egress = other_database_ports(setup),
    )
}

/// The names of the console that the chart does not allow by itself.
fn console_hosts(setup: &Setup, cluster: &Cluster) -> Vec<String> {
    let mut hosts = setup.site.name.clone();
    hosts.push("landline-console".to_owned());
    hosts.push(format!("landline-console.{}.svc.cluster.local", namespace(cluster)));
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

fn postgres(setup: &Setup) -> String {
    let port = setup.site.postgres.first().map(|(_, port)| *port).unwrap_or_default();
    let ca = match setup.site.postgres_ca_file {
        Some(_) => format!("    sslrootcert: /etc/postgres-ca/{}\n", database::CA),
        None => String::new(),
    };

    format!(
        "mode: postgres
replicas: 2
postgres:
  urlSecret: landline-postgres
  port: {port}
  parameters:
    sslmode: verify-full
{ca}    max_size: {max_size}  # set this to about 70% of the database's disk
",
        max_size = database::MAX_SIZE
    )
}

/// `postgres.port` opens only the first server's port in the network policy.
fn other_database_ports(setup: &Setup) -> String {
    let Some(((_, first), others)) = setup.site.postgres.split_first() else { return String::new() };
    let ports: BTreeSet<_> = others.iter().map(|(_, port)| port).filter(|port| *port != first).collect();
    if ports.is_empty() {
        return String::new();
    }

    let ports: Vec<_> = ports.iter().map(|port| format!("{{port: {port}, protocol: TCP}}")).collect();
    format!("  extraEgress: [{{ports: [{}]}}]  # the other database servers\n", ports.join(", "))
}

fn kustomization(setup: &Setup, cluster: &Cluster) -> String {
    let mut text = format!(
        "# `{APPLY}` creates or updates the objects that values.yaml names.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: {}
generatorOptions: {{disableNameSuffixHash: true}}
",
        yaml(namespace(cluster))
    );
    if setup.issuer().is_some() {
        text += "resources: [certificate.yaml]\n";
    }

    text += "\nsecretGenerator:\n";
    text += "  - {name: landline-keys, files: [keys.json]}\n";
    text += "  - {name: landline-console, files: [password]}\n";
    if setup.issuer().is_none() {
        text += "  - {name: landline-tls, type: kubernetes.io/tls, files: [tls.crt, tls.key, ca.crt]}\n";
    }
    if !setup.site.postgres.is_empty() {
        text += &format!("  - {{name: landline-postgres, files: [uri={}]}}\n", database::URL);
    }

    text += "\nconfigMapGenerator:\n";
    text += "  - {name: landline-roles, files: [policy.yaml]}\n";
    if setup.site.postgres_ca_file.is_some() {
        text += &format!("  - {{name: landline-postgres-ca, files: [{}]}}\n", database::CA);
    }
    text
}

fn certificate(setup: &Setup, kind: &str, issuer: &str) -> String {
    let names: String = setup.names().into_iter().map(|name| format!("    - {}\n", yaml(name))).collect();
    format!(
        "# The issuer must sign these names and put its CA certificate in the Secret's ca.crt. An ACME issuer does neither.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{name: landline}}
spec:
  secretName: landline-tls
  issuerRef: {{group: cert-manager.io, kind: {kind}, name: {issuer}}}
  subject: {{organizations: [Landline]}}
  usages: [digital signature, key encipherment, server auth]
  dnsNames:
{names}",
        issuer = yaml(issuer)
    )
}
