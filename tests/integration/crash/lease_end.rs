//! Reads from an ack ID when its lease ends. The time of a message's arrival does not show that, because a delivery can be held up.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

use super::{
    audit::Audit,
    load::{Rules, unix_ms},
    rule::Rule,
};
use crate::{
    fixture::{Backend, Fixture, Received},
    for_one_backend,
};

/// Those of `src/connector/delivery/ack_id.rs`.
const DIGITS: &str = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ-_.~!*()'+,:;=@#$%&?[]{";
const UNIT_MS: u64 = 100;

/// The lease's first deadline, rounded down, in milliseconds since the epoch.
pub fn lease_end_ms(ack_id: &str) -> u64 {
    let fields: serde_json::Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(ack_id).expect("base64")).expect("JSON");
    let digits = fields["d"].as_str().expect("a deadline").chars().map(|digit| DIGITS.find(digit).expect("a digit") as u64);
    digits.fold(0, |number, digit| number * DIGITS.len() as u64 + digit) * UNIT_MS
}

for_one_backend!(a_repeat_is_a_breach_only_during_the_lease);

async fn a_repeat_is_a_breach_only_during_the_lease(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["1"]).await;

    let before = unix_ms();
    let leased = api.take(&subscription).await;
    assert!((before - UNIT_MS..=unix_ms()).contains(&(lease_end_ms(&leased.ack_id) - 600_000)));
    let expired = Received { ack_id: URL_SAFE_NO_PAD.encode(r#"{"d":"1"}"#), ..leased.clone() };

    for (first, expected) in [(&leased, &[Rule::Leases][..]), (&expired, &[])] {
        let audit = Audit::new(&[Rules::plain("plain")]);
        audit.delivered(0, first);
        audit.delivered(0, &leased);
        let broken: Vec<_> = audit.take_breaches().iter().map(|breach| breach.rule).collect();
        assert_eq!(broken, expected);
    }
}
