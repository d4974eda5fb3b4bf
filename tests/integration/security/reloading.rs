//! Edits of the policy and the keys of a running node.

use std::fs;

use super::site::{Site, messages, policy};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_one_backend,
};

for_one_backend!(removing_the_last_grant_revokes_it, only_admins_see_why_a_file_is_not_reloaded);

async fn publish(site: &Site) -> u16 {
    site.rest("publisher", "POST p1/topics/orders:publish", messages(1)).await
}

async fn removing_the_last_grant_revokes_it(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    assert_eq!(publish(&site).await, 200);

    fs::write(site.security.path("policy.json"), "projects:\n  p1:\n").unwrap();
    eventually("the role is revoked", SOON, async || publish(&site).await == 403).await;
}

async fn only_admins_see_why_a_file_is_not_reloaded(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let mut invalid = policy();
    invalid["projects"]["hidden"][0]["role"] = "roles/hidden-mistake".into();
    site.security.write_policy(&invalid);
    fs::remove_file(site.security.path("keys.json")).unwrap();

    let details = ["policy.json: line 1", "hidden-mistake", "keys.json"];
    let has_details = |text: &str| details.iter().all(|part| text.contains(part));
    eventually("the details", SOON, async || has_details(&site.run_as("root", "diagnose").1)).await;
    assert!(has_details(&site.get("root", "/").await.1));

    let (code, diagnosis) = site.run_as("viewer", "diagnose");
    assert_eq!(code, 2);
    for text in [diagnosis, site.get("viewer", "/").await.1, site.json("viewer", "/installation").await.to_string()] {
        assert!(text.contains("The policy file cannot be reloaded") && text.contains("The keys file"), "{text}");
        assert!(details.iter().all(|part| !text.contains(part)), "{text}");
    }
    assert_eq!(publish(&site).await, 200);
}
