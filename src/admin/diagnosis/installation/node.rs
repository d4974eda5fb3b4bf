//! What a node can tell about itself without a request. The thresholds are those of the alert rules.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use crate::{
    admin::{Admin, metrics::process},
    connector::{
        Connector,
        diagnosis::{
            causes::{self, Cause},
            installation::{NodeChecks, NodeFinding},
            status::State,
        },
        encryption::Wait,
    },
    model::text::count,
    util::text_file::reload_status,
};

pub(super) const EXPIRY_NOTICE: Duration = Duration::from_secs(7 * 86_400);
/// A changed Secret can take two minutes to reach every pod.
pub(super) const KEYS_ROLLOUT: Duration = Duration::from_secs(300);
pub(super) const OPEN_FILES_PERCENT: u64 = 80;
pub(super) const BACKUP_FAILURE_LASTS: Duration = Duration::from_secs(3600);

impl NodeChecks for Admin {
    fn findings(&self) -> Vec<NodeFinding> {
        let mut findings = self.connector().map(|connector| of_broker(connector)).unwrap_or_default();
        findings.extend(files());
        findings.extend(certificates(self));
        findings.extend(keys(self));
        findings.extend(open_files());
        findings.extend(backup(self));
        findings.extend(super::trends::findings(self));
        findings
    }
}

/// `None` if there is no evidence.
pub(super) fn finding(
    cause: &Cause,
    severity: State,
    summary: &str,
    evidence: impl IntoIterator<Item = String>,
) -> Option<NodeFinding> {
    let evidence: Vec<_> = evidence.into_iter().collect();
    (!evidence.is_empty()).then(|| NodeFinding::new(cause, severity, summary, evidence))
}

pub(super) fn broker_full(evidence: String) -> NodeFinding {
    let summary = "The broker is out of space, so publishes are rejected or soon will be.";
    NodeFinding::new(causes::BROKER_FULL, State::Error, summary, vec![evidence]).affecting_clients()
}

fn of_broker(connector: &Connector) -> Vec<NodeFinding> {
    let engine = connector.engine();
    let health = engine.health();

    let full = health.is_short_of_space.then(|| broker_full(format!("the {} broker is full", engine.capabilities().name)));
    let corrupt = (health.corrupt_records > 0).then(|| count(health.corrupt_records, "corrupt record"));
    let stale = (health.stale_sentinels > 0).then(|| count(health.stale_sentinels, "unreachable Sentinel"));
    // An emulator is not meant to keep anything.
    let risks =
        if connector.config().emulator { Default::default() } else { connector.resources.export_checks.durability_risks() };
    let risk_severity = if connector.resources.export_checks.has_durability_objection() { State::Error } else { State::Warning };
    let at_risk = if health.rejects_publishes {
        let summary = "Publishes are rejected, because a failure of the broker's server would lose them.";
        finding(causes::DURABILITY_AT_RISK, State::Error, summary, risks).map(NodeFinding::affecting_clients)
    } else {
        finding(causes::DURABILITY_AT_RISK, risk_severity, "A failure of a server can lose confirmed messages.", risks)
    };

    let findings = [
        full,
        finding(causes::ENCRYPTION_KEY_MISSING, State::Error, "A node lacks an encryption key.", missing_keys(connector)),
        different_keys(connector),
        different_secrets(connector),
        finding(causes::CORRUPT_DATA, State::Error, "The broker has found corrupt data.", corrupt),
        finding(causes::STALE_SENTINELS, State::Warning, "Unreachable Sentinels count towards the majority.", stale),
        at_risk,
    ];
    findings.into_iter().flatten().collect()
}

/// One line for each key or version, however many topics and subscriptions need it.
fn missing_keys(connector: &Connector) -> Vec<String> {
    let mut resources = BTreeMap::<_, Vec<_>>::new();
    for Wait { resource, key, version } in connector.encryption().waits() {
        let needed = version.map_or_else(|| key.clone(), |version| format!("version {version} of {key}"));
        resources.entry(needed).or_default().push(resource);
    }

    let describe = |(needed, resources): (String, Vec<String>)| match resources.len() - 1 {
        0 => format!("{} needs {needed}", resources[0]),
        others => format!("{} and {} need {needed}", resources[0], count(others as u64, "other resource")),
    };
    resources.into_iter().map(describe).collect()
}

fn different_keys(connector: &Connector) -> Option<NodeFinding> {
    let (age, evidence) = connector.encryption().differences()?;
    let severity = if age < KEYS_ROLLOUT { State::Warning } else { State::Error };
    finding(causes::ENCRYPTION_KEYS_DIFFER, severity, "The nodes have different encryption keys.", evidence)
}

fn different_secrets(connector: &Connector) -> Option<NodeFinding> {
    let evidence = connector.signing.as_ref()?.is_missing_elsewhere().then(|| "another node lacks this node's secret".to_owned());
    finding(causes::SIGNING_SECRETS_DIFFER, State::Warning, "The signing secret is not in effect.", evidence)
}

fn files() -> impl Iterator<Item = NodeFinding> {
    reload_status::failures().into_iter().map(|(kind, error)| {
        let summary = format!("The {} file cannot be reloaded, so its last valid version is still in use.", kind.label());
        NodeFinding::new(causes::FILE_NOT_RELOADED, State::Error, summary, vec![error]).affecting_clients()
    })
}

fn date(time: SystemTime) -> String {
    crate::model::text::format_time(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

fn certificates(admin: &Admin) -> Vec<NodeFinding> {
    let now = SystemTime::now();
    let check = |listener: &str, expiry: SystemTime| {
        let evidence = vec![format!("the chain of the {listener} port is valid until {}", date(expiry))];
        if expiry < now {
            let summary = "A certificate has expired, so clients cannot connect.";
            return Some(NodeFinding::new(causes::CERTIFICATE_EXPIRED, State::Error, summary, evidence).affecting_clients());
        }

        let summary = "A certificate expires within a week.";
        (expiry < now + EXPIRY_NOTICE).then(|| NodeFinding::new(causes::CERTIFICATE_EXPIRING, State::Warning, summary, evidence))
    };

    let tls = &admin.observed.tls;
    tls.iter().filter_map(|(listener, acceptor)| check(listener, UNIX_EPOCH + acceptor.expiry()?)).collect()
}

fn keys(admin: &Admin) -> Option<NodeFinding> {
    let soon = SystemTime::now() + EXPIRY_NOTICE;
    let expiring = admin.authenticator()?.keys().into_iter().filter_map(|key| {
        let expiry = UNIX_EPOCH.checked_add(Duration::from_secs(key.expires?)).filter(|expiry| *expiry < soon)?;
        Some(format!("the key {} is valid until {}", key.id, date(expiry)))
    });
    finding(causes::KEY_EXPIRING, State::Warning, "A service account key expires within a week, or has expired.", expiring)
}

fn open_files() -> Option<NodeFinding> {
    let own = process::read().filter(|own| own.open_files * 100 > own.max_files.saturating_mul(OPEN_FILES_PERCENT))?;
    let evidence = [format!("{} of {} are in use", own.open_files, own.max_files)];
    finding(causes::FILES_RUNNING_OUT, State::Warning, "A node is running out of file descriptors.", evidence)
}

fn backup(admin: &Admin) -> Option<NodeFinding> {
    let age = admin.backups.failed_at.lock().map(|at| at.elapsed()).filter(|age| *age < BACKUP_FAILURE_LASTS)?;
    let evidence = [format!("it ended early, {} ago", count(age.as_secs() / 60, "minute"))];
    finding(causes::BACKUP_FAILED, State::Error, "The latest backup failed.", evidence)
}
