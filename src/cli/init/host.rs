//! The settings for deploy/systemd/landline.service, a backup timer, and the files for Prometheus.

use super::{
    AUDIT_PROJECT,
    broker::{Broker, Ca, URL},
    database,
    directory::NewFile,
    encryption, redis,
    setup::Setup,
    yaml,
};

pub(super) const PORT: u16 = 8085;
pub(super) const SETTINGS: &str = "landline.yaml";

const RULES: &str = include_str!("../../../deploy/helm/files/rules.yaml");

const BACKUP_SERVICE: &str = "\
[Unit]
Description=Backup of Landline
After=landline.service

[Service]
Type=oneshot
User=landline
Environment=LANDLINE_CONFIG=/etc/landline/landline.yaml
ExecStart=landline backup --admin https://ADMIN --ca-file /etc/landline/ca.crt --out-dir /var/lib/landline-backup --keep 7
StateDirectory=landline-backup
StateDirectoryMode=0700
# A backup that takes longer fails, so that it cannot block the following ones.
TimeoutStartSec=6h
# After a boot, a missed backup can start before the node is ready.
Restart=on-failure
RestartSec=10min

NoNewPrivileges=yes
PrivateDevices=yes
PrivateTmp=yes
ProtectHome=yes
ProtectSystem=strict
";

const BACKUP_TIMER: &str = "\
[Unit]
Description=Nightly backup of Landline

[Timer]
OnCalendar=03:00
Persistent=true

[Install]
WantedBy=timers.target
";

/// Where commands on the host reach the admin API.
pub(super) fn admin_address(setup: &Setup) -> String {
    // A certificate from another CA rarely has the name localhost. The console's port serves backups on every address.
    if setup.has_own_ca() { "localhost:9090".to_owned() } else { format!("{}:9091", setup.api_host()) }
}

pub(super) fn files(setup: &Setup) -> Vec<NewFile> {
    vec![
        NewFile::public(SETTINGS, "the node's settings", settings(setup) + &encryption::setting(setup)),
        NewFile::public("landline-backup.service", "takes a backup", BACKUP_SERVICE.replace("ADMIN", &admin_address(setup))),
        NewFile::public("landline-backup.timer", "starts it every night", BACKUP_TIMER.to_owned()),
        NewFile::public("prometheus.yaml", "a scrape configuration", scrape_configuration(setup)),
        NewFile::public("rules.yaml", "the alerts", RULES.to_owned()),
    ]
}

/// The command that gives the node these files. The issuer's key and the clients' keys stay where it cannot read them.
pub(super) fn install(files: &str) -> String {
    format!("sudo install -o landline -m 600 -t /etc/landline {files}")
}

/// The files with which a node reaches a shared broker.
pub(super) fn broker_files(setup: &Setup) -> String {
    Ca::of(setup).map_or_else(|| URL.to_owned(), |ca| format!("{URL} {}", ca.file()))
}

pub(super) fn commands(setup: &Setup) -> Vec<String> {
    let mut install = install("tls.crt tls.key keys.json policy.yaml ca.crt password signing-secret.key landline.yaml");
    if Broker::of(setup).is_some() {
        install += &format!(" {}", broker_files(setup));
    }
    if setup.site.encrypt {
        install += &format!(" {}", encryption::FILE);
    }

    vec![
        install,
        "sudo install -m 644 -t /etc/systemd/system landline-backup.service landline-backup.timer".to_owned(),
        "sudo systemctl enable --now landline landline-backup.timer".to_owned(),
        "until sudo landline healthcheck --config /etc/landline/landline.yaml; do sleep 1; done".to_owned(),
    ]
}

fn settings(setup: &Setup) -> String {
    format!(
        "# Settings for /etc/landline/landline.yaml. Restart the node after a change.
{broker}
bind: 0.0.0.0
port: {PORT}
advertised_endpoint: {endpoint}
tls_cert_file: /etc/landline/tls.crt
tls_key_file: /etc/landline/tls.key

auth: enforce
auth_admins: {admin}
# These two are copies. Change them in the directory of `landline init`, and install them again.
auth_keys_file: /etc/landline/keys.json
auth_policy_file: /etc/landline/policy.yaml
audit_topic: projects/{AUDIT_PROJECT}/topics/audit
limit_stored_bytes: 30GiB  # for each project
preload_existing: merge  # a change of preload_file also applies to existing resources
undo_window: 1d  # for purges and deletions
min_ack_extension_seconds: 1  # some frameworks extend ack deadlines by a few seconds

admin_address: 127.0.0.1:9090  # its metrics need no credentials
console_address: 0.0.0.0:9091
admin_hosts: {hosts}
admin_password_file: /etc/landline/password
admin_tls_cert_file: /etc/landline/tls.crt
admin_tls_key_file: /etc/landline/tls.key
",
        broker = broker(setup),
        endpoint = yaml(setup.endpoint()),
        admin = yaml(format!("serviceAccount:{}", setup.admin_email())),
        hosts = yaml(setup.site.name.join(",")),
    )
}

pub(super) fn broker(setup: &Setup) -> String {
    match Broker::of(setup) {
        None => "broker_url: embedded:/var/lib/landline/data\n".to_owned(),
        Some(Broker::Postgres) => postgres(setup),
        Some(Broker::Redis) => format!(
            "broker_url: {}
broker_url_file: /etc/landline/{URL}  # supplies the password
durability_declarations: {}  # redis-setup.sh sets it, but a node cannot verify it before Redis 7.2
",
            yaml(redis::url(setup, None)),
            redis::DECLARATION
        ),
    }
}

fn postgres(setup: &Setup) -> String {
    let mut url = format!("{}?sslmode=verify-full&max_size={}", database::url(setup, ""), database::MAX_SIZE);
    if let Some(ca) = Ca::of(setup) {
        url += &format!("&sslrootcert={}", ca.path(setup));
    }

    format!(
        "# Set max_size to about 70% of the database's disk.
broker_url: {}
broker_url_file: /etc/landline/{URL}  # supplies the password
{}
",
        yaml(url),
        database::durability(setup, "durability")
    )
}

fn scrape_configuration(setup: &Setup) -> String {
    format!(
        "# Merge this into the configuration of a Prometheus on this host, and copy rules.yaml and ca.crt next to it.
rule_files: [rules.yaml]
scrape_configs:
  - job_name: landline
    scheme: https
    tls_config: {{ca_file: ca.crt, server_name: {}}}
    static_configs: [{{targets: [\"127.0.0.1:9090\"]}}]
",
        yaml(setup.api_host())
    )
}
