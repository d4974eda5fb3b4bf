//! The alert rules and the diagnosis must agree, or an alert fires for which the diagnosis shows nothing.

use std::time::Duration;

use yaml_rust2::{Yaml, YamlLoader};

use super::{node, trends};

const RULES: &str = "deploy/helm/files/rules.yaml";

struct Alert(Yaml);

impl Alert {
    fn named(name: &str) -> Self {
        let file = YamlLoader::load_from_str(&std::fs::read_to_string(RULES).unwrap()).unwrap().remove(0);
        let mut rules = file["groups"].as_vec().unwrap().iter().flat_map(|group| group["rules"].as_vec().unwrap());
        let rule = rules.find(|rule| rule["alert"].as_str() == Some(name));
        Self(rule.unwrap_or_else(|| panic!("{RULES} has no alert {name}")).clone())
    }

    /// The part of the expression between the first `start` and the next `end`.
    fn between(&self, start: &str, end: char) -> &str {
        let expression = self.0["expr"].as_str().unwrap();
        let (_, rest) = expression.split_once(start).unwrap_or_else(|| panic!("{expression} has no '{start}'"));
        rest.split(end).next().unwrap()
    }

    /// The product of the numbers that follow a comparison, as in `< 7 * 86400`.
    fn threshold(&self, comparison: &str) -> f64 {
        self.between(comparison, '(').split('*').map_while(|factor| factor.trim().parse::<f64>().ok()).product()
    }

    fn range(&self) -> Duration {
        humantime::parse_duration(self.between("[", ']')).unwrap()
    }

    /// How long the condition must hold.
    fn delay(&self) -> Duration {
        humantime::parse_duration(self.0["for"].as_str().unwrap()).unwrap()
    }
}

#[test]
fn a_nodes_checks_have_the_thresholds_of_their_alerts() {
    for name in ["LandlineCertificateExpiresSoon", "LandlineKeyExpiresSoon"] {
        assert_eq!(Alert::named(name).threshold(" < "), node::EXPIRY_NOTICE.as_secs_f64(), "{name}");
    }
    assert_eq!(Alert::named("LandlineEncryptionKeysDiffer").delay(), node::KEYS_ROLLOUT);
    assert_eq!(Alert::named("LandlineFilesRunOut").threshold(" > "), node::OPEN_FILES_PERCENT as f64 / 100.0);
    assert_eq!(Alert::named("LandlineBackupFailed").range(), node::BACKUP_FAILURE_LASTS);
}

#[test]
fn trends_have_the_thresholds_of_their_alerts() {
    let errors = Alert::named("LandlineErrors");
    assert_eq!(errors.threshold(" > "), trends::BAD_PERCENT as f64 / 100.0);
    assert_eq!(errors.between("code=~\"", '"'), trends::SERVER_ERRORS.join("|"));

    let syncs = Alert::named("LandlineSlowSyncs");
    assert_eq!(syncs.threshold(" > "), Duration::from_micros(trends::SLOW_SYNC_MICROS).as_secs_f64());
    assert_eq!(syncs.between("histogram_quantile(", ',').parse(), Ok((100 - trends::BAD_PERCENT) as f64 / 100.0));

    let handshakes = Alert::named("LandlineHandshakesFail");
    assert_eq!(handshakes.between("cause!=\"", '"'), trends::HARMLESS_HANDSHAKE_FAILURE);
    assert_eq!(handshakes.range(), trends::INTERVAL * trends::WINDOW_SAMPLES as u32);

    assert_eq!(Alert::named("LandlineAuditRecordsUnpublished").range(), trends::INTERVAL * trends::KEPT_SAMPLES as u32);
}

#[test]
fn a_trend_is_reported_before_its_alert_fires() {
    let reported_after = trends::INTERVAL * (trends::WINDOWS * trends::WINDOW_SAMPLES) as u32;
    for name in ["LandlineErrors", "LandlineSlowSyncs", "LandlineHandshakesFail"] {
        assert!(reported_after < Alert::named(name).delay(), "{name}");
    }
}
