//! Functions that pass an unsupported locale or option.

use super::*;
use crate::connector::diagnosis::{self, Finding, Reveal};

const CODE: &str = "function f() { return { data: new Date(0).toLocaleString('en-US', { timeZone: 'Asia/Tokyo' }) }; }";

fn transforms(code: &str, disabled: bool) -> Vec<TransformDraft> {
    vec![TransformDraft {
        kind: TransformKind::JavaScript { function_name: "f".into(), code: code.into() },
        disabled,
        enabled: false,
    }]
}

#[tokio::test]
async fn a_stored_function_is_kept_and_reported_but_cannot_be_changed() {
    let rig = Rig::new().await;
    let topic = |message_transforms| TopicDraft { message_transforms, ..topic_draft("t11") };
    let subscription = |message_transforms| SubscriptionDraft { message_transforms, ..subscription_draft("s11", "t11") };
    let earlier = rig.second_node().await;
    earlier.resources.locales.treat_functions_as_stored();
    earlier.create_topic(topic(transforms(CODE, false))).await.unwrap();
    earlier.create_subscription(subscription(transforms(CODE, false))).await.unwrap();

    let (node, paths) = (&rig.connector, mask(&["message_transforms"]));
    assert!(matches!(node.create_topic(topic(transforms(CODE, false))).await, Err(Error::Exists(_))));
    assert!(matches!(node.create_subscription(subscription(transforms(CODE, false))).await, Err(Error::Exists(_))));
    for disabled in [true, false] {
        node.update_topic(topic(transforms(CODE, disabled)), &paths).await.unwrap();
        node.update_subscription(subscription(transforms(CODE, disabled)), &paths).await.unwrap();

        let changed = || transforms(&CODE.replace("Tokyo", "Seoul"), disabled);
        assert!(matches!(node.update_topic(topic(changed()), &paths).await, Err(Error::UnusableFunction { .. })));
        assert!(matches!(node.update_subscription(subscription(changed()), &paths).await, Err(Error::UnusableFunction { .. })));
    }
    rig.publish("t11", "runs").await;

    let is_named = |findings: Vec<Finding>| {
        let expected = ["In the function f, toLocaleString does not support this value of timeZone (line 1)."];
        findings.iter().any(|finding| finding.cause.name == "transform_locale_unsupported" && finding.evidence == expected)
    };
    let (stored, _) = node.resources.records.read_stored_topic(&topic_name("t11")).await.unwrap();
    assert!(is_named(diagnosis::topic::findings(&stored, node.encryption())));
    assert!(is_named(node.diagnostics.diagnose(&subscription_name("s11"), Reveal::default()).await.unwrap().findings));
}
