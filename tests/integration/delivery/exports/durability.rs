//! Rows are acknowledged only when the destination's synchronous standby has them. A commit that never comes blocks nobody.

use super::*;

for_one_backend!(
    #[ignore = "needs PostgreSQL; run tests/run"]
    a_commit_that_no_standby_confirms_is_not_acknowledged,
    only_existing_exports_write_to_a_server_with_an_asynchronous_standby,
    a_preloaded_export_waits_until_its_server_is_durable,
    a_dataset_has_its_own_declarations,
    the_uncommitted_rows_of_a_frozen_node_do_not_block_an_export
);

async fn a_commit_that_no_standby_confirms_is_not_acknowledged(backend: Backend) {
    let database = Postgres::start("synchronous_commit = local\nclient_min_messages = error");
    let site = Site::launch(backend, Some((&database, database.url())), json!({}), true).await;
    create_tables(&database, "CREATE TABLE orders (data text)");
    let topic = site.api.create_topic("orders").await;
    site.create("export", &topic, json!({"bigqueryConfig": {"table": "shop.sales.orders"}})).await.success();
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let reports = async |text: &str| site.diagnosis("export").await["findings"].to_string().contains(text);

    // No standby is connected. Another subscription's check tells when the node has noticed.
    database.set("synchronous_standby_names", "other");
    let probe = json!({"bigqueryConfig": {"table": "shop.sales.orders"}, "filter": "attributes:none"});
    eventually("the server is unusable", SOON, async || site.create("probe", &topic, probe.clone()).await.status == 400).await;
    site.api.publish_texts(&topic, &["one"]).await;
    eventually("the export pauses", SOON, async || reports("waits for 1 standbys").await).await;
    assert_eq!(database.sql(&format!("SELECT count(*) {waiting}")), "0");

    // The standby has the wrong name, and the reader confirms nothing. A cancelled commit must be followed by another.
    let _standby = database.standby();
    let _reader = database.wal_reader("other");
    for _ in 0..2 {
        let cancel = format!("SELECT pg_cancel_backend(pid) {waiting}");
        let rows = database.sql("SELECT count(*) FROM sales.orders");
        eventually("a commit waits", SOON, async || !database.sql(&cancel).is_empty()).await;
        eventually("it ends", SOON, async || database.sql("SELECT count(*) FROM sales.orders") != rows).await;
    }
    assert_eq!(site.diagnosis("export").await["backlog"]["messages"], 1);
    database.set("synchronous_standby_names", "*");
    site.wait_until_drained("export").await;
}

async fn only_existing_exports_write_to_a_server_with_an_asynchronous_standby(backend: Backend) {
    let database = Postgres::start("");
    let mut site = Site::start(backend, Some(&database)).await;
    create_tables(&database, "CREATE TABLE orders (data text); CREATE TABLE later (data text)");
    let topic = site.api.create_topic("orders").await;
    let export = |table: &str| json!({"bigqueryConfig": {"table": format!("shop.sales.{table}")}});
    site.create("existing", &topic, export("orders")).await.success();
    site.api.create_subscription("pulled", &topic).await;

    let _standby = database.standby();
    eventually("the standby connects", SOON, async || database.sql("SELECT count(*) FROM pg_stat_replication") == "1").await;
    site.fixture.crash_and_restart();
    for rejected in
        [site.create("new", &topic, export("orders")).await, site.update("pulled", "bigqueryConfig", export("orders")).await]
    {
        assert_eq!(rejected.error_status(), "FAILED_PRECONDITION");
        assert!(rejected.json().to_string().contains("failover=managed"), "{}", rejected.json());
    }

    assert_eq!(site.create("existing", &topic, export("orders")).await.error_status(), "ALREADY_EXISTS");
    site.update("existing", "bigqueryConfig", export("later")).await.success();
    site.api.publish_texts(&topic, &["one"]).await;
    site.wait_until_drained("existing").await;

    let diagnose = || Command::new(binary()).args(["diagnose", "--admin", &site.fixture.admins[0]]).output().unwrap();
    let is_reported = || String::from_utf8_lossy(&diagnose().stdout).contains("the dataset shop.sales of an export");
    eventually("the risk is reported", SOON, async || is_reported()).await;
    assert_eq!(diagnose().status.code(), Some(2));
    assert!(String::from_utf8_lossy(&site.admin("/metrics").await.body).contains("landline_durability_risks 1\n"));

    site.api.delete_subscription(&site.api.subscription("existing")).await;
    eventually("the risk ends with the export", SOON, async || !is_reported()).await;
}

async fn a_preloaded_export_waits_until_its_server_is_durable(backend: Backend) {
    let database = Postgres::start("fsync = off");
    let mut site = Site::start(backend, Some(&database)).await;
    create_tables(&database, "CREATE TABLE orders (data text)");
    let topic = site.api.create_topic("orders").await;

    let file = site.directory.path().join("resources.json");
    let export =
        json!({"name": site.api.subscription("export"), "topic": topic, "bigqueryConfig": {"table": "shop.sales.orders"}});
    fs::write(&file, json!({"topics": [{"name": topic}], "subscriptions": [export]}).to_string()).unwrap();
    site.fixture.nodes[0].spec.env.push(("CONNECTORS_GCP_PRELOAD_FILE".into(), file.display().to_string()));

    for _ in 0..2 {
        site.fixture.crash_and_restart();
        site.api.publish_texts(&topic, &["one"]).await;
        eventually("the export pauses", SOON, async || site.log().contains("the export is paused")).await;
        assert!(site.log().contains("set fsync = on"));
        assert_eq!(database.sql("SELECT count(*) FROM sales.orders"), "0");
        fs::write(&site.fixture.nodes[0].spec.log, "").unwrap();
    }

    database.set("fsync", "on");
    site.wait_until_drained("export").await;
    assert_eq!(database.sql("SELECT count(*) FROM sales.orders"), "2");
}

async fn a_dataset_has_its_own_declarations(backend: Backend) {
    let database = Postgres::start("fsync = off");
    let mut site = Site::start(backend, Some(&database)).await;
    create_tables(&database, "CREATE TABLE orders (data text)");
    let topic = site.api.create_topic("orders").await;
    let export = json!({"bigqueryConfig": {"table": "shop.sales.orders"}});

    let rejection = site.create("export", &topic, export.clone()).await.json().to_string();
    assert!(rejection.contains("add managed-storage to durability_declarations"), "{rejection}");

    let file = site.directory.path().join("exports.yaml");
    let mut mapping: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    mapping["datasets"]["shop.sales"]["durability_declarations"] = json!("managed-storage");
    fs::write(&file, mapping.to_string()).unwrap();
    site.fixture.crash_and_restart();
    site.create("export", &topic, export).await.success();
}

async fn the_uncommitted_rows_of_a_frozen_node_do_not_block_an_export(backend: Backend) {
    let database = Postgres::start("");
    let frozen = Site::start(backend, Some(&database)).await;
    database.sql("DROP SCHEMA sales");
    let healthy = Site::start(backend, Some(&database)).await;
    // The trigger holds the first insert until its node is frozen. The idle timeout does not apply within a COPY, so it is off.
    create_tables(
        &database,
        "CREATE TABLE orders (data text PRIMARY KEY);
         CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL lock_timeout = 0;
             PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL;
         END $$;
         CREATE TRIGGER hold AFTER INSERT ON orders EXECUTE FUNCTION hold()",
    );
    let export = async |site: &Site| {
        let topic = site.api.create_topic("orders").await;
        site.create("export", &topic, json!({"bigqueryConfig": {"table": "shop.sales.orders"}})).await.success();
        site.api.publish_texts(&topic, &["one"]).await;
    };

    let holder = database.connect("landline").await;
    holder.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
    export(&frozen).await;
    eventually("the insert waits", SOON, async || database.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1").await;
    frozen.fixture.nodes[0].signal(rustix::process::Signal::STOP);
    drop(holder);

    export(&healthy).await;
    healthy.wait_until_drained("export").await;
    assert_eq!(database.sql("SELECT data FROM sales.orders"), "one");
}
