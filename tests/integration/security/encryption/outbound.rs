//! The mirror and row exports pass on the published bytes of an encrypted topic.

use std::fs;

use serde_json::json;

use super::{
    SECRET, put,
    site::{Site, create_topic},
};
use crate::{
    fixture::{
        Backend,
        encryption::{KEY, Keys, OTHER_KEY},
        eventually,
        postgres::Postgres,
        wait::SOON,
    },
    for_every_backend,
    migration::mirror::Mirror,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_mirror_copies_between_installations_with_different_keys
);
for_every_backend!(
    #[before_commit(Embedded)]
    #[ignore = "needs PostgreSQL; run tests/run"]
    a_row_export_writes_the_published_fields
);

async fn a_mirror_copies_between_installations_with_different_keys(backend: Backend) {
    let source = Site::start(backend, &Keys::one(), &[]).await;
    let target = Site::start(Backend::Embedded, &Keys::default().with(OTHER_KEY, 1, &[]), &[]).await;
    let (old, new) = (source.fixture.api().await, target.fixture.api().await);
    let (old_topic, new_topic) = (create_topic(&old, "cards", KEY).await, create_topic(&new, "cards", OTHER_KEY).await);
    let outbound = old.create_subscription("mirror", &old_topic).await;
    let billing = new.create_subscription("billing", &new_topic).await;
    old.publish_texts(&old_topic, &[SECRET]).await;

    let mirror = Mirror::start(old.address(), new.address(), &outbound, &new_topic, source.fixture.folder.path());
    assert_eq!(new.take(&billing).await.text(), SECRET);
    let (status, log) = mirror.stop();
    assert!(status.success(), "{log}");
    assert!(!source.stores(SECRET) && !target.stores(SECRET));
}

async fn a_row_export_writes_the_published_fields(backend: Backend) {
    let database = Postgres::start("");
    database.sql("CREATE SCHEMA sales AUTHORIZATION landline; SET ROLE landline; CREATE TABLE sales.cards (number text)");
    let directory = tempfile::tempdir().unwrap();
    let mapping = directory.path().join("exports.json");
    let dataset = json!({"url": database.url(), "schema": "sales", "projects": ["*"]});
    fs::write(&mapping, json!({"datasets": {"shop.sales": dataset}}).to_string()).unwrap();

    let site = Site::start(backend, &Keys::one(), &[("EXPORTS_FILE", mapping.to_str().unwrap())]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let config = json!({"table": "shop.sales.cards", "useTableSchema": true});
    let export = put(&api, &api.subscription("export"), json!({"topic": topic, "bigqueryConfig": config})).await;

    // The error of the first message would quote its data.
    let rows = [json!({SECRET: 1}), json!({"number": SECRET})].map(|row| row.to_string());
    api.publish_texts(&topic, &[rows[0].as_str(), rows[1].as_str()]).await;
    eventually("the row", SOON, async || database.sql("SELECT DISTINCT number FROM sales.cards") == SECRET).await;
    eventually("the error", SOON, async || site.outcome(&format!("diagnose {export}")).1.contains("the error is withheld")).await;
    assert!(!site.stores(SECRET));
}
