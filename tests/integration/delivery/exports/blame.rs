//! Whether a rejected row fails its message or pauses the export.

use super::*;

for_one_backend!(
    #[ignore = "needs PostgreSQL; run tests/run"]
    a_message_that_breaks_a_trigger_fails_alone_and_stays_private,
    a_table_that_rejects_every_row_costs_no_attempts,
    good_rows_are_found_among_many_rejected_ones,
    a_broken_table_with_a_primary_key_costs_no_attempts,
    rows_that_wait_for_a_change_of_type_are_encoded_again,
);

struct Orders {
    site: Site,
    database: Postgres,
    topic: String,
    dead: String,
}

impl Orders {
    /// `statements` create the table `orders`.
    async fn start(backend: Backend, statements: &str) -> Self {
        let database = Postgres::start("");
        let site = Site::start(backend, Some(&database)).await;
        create_tables(&database, statements);
        let (topic, (policy, dead)) = (site.api.create_topic("orders").await, site.dead_letters().await);
        site.create("export", &topic, json!({"bigqueryConfig": by_table_schema("orders"), "deadLetterPolicy": policy}))
            .await
            .success();
        Self { site, database, topic, dead }
    }

    async fn publish(&self, rows: impl IntoIterator<Item = Value>) {
        self.site.api.publish(&self.topic, rows.into_iter().map(|row| message(row.to_string()))).await;
    }

    fn count(&self) -> usize {
        self.database.sql("SELECT count(*) FROM sales.orders").parse().unwrap()
    }
}

async fn a_message_that_breaks_a_trigger_fails_alone_and_stays_private(backend: Backend) {
    let statements = "CREATE TABLE orders (customer text); CREATE TABLE of_known (); \
        CREATE FUNCTION route() RETURNS trigger LANGUAGE plpgsql \
            AS $$ BEGIN EXECUTE format('INSERT INTO sales.%I DEFAULT VALUES', 'of_' || NEW.customer); RETURN NEW; END $$; \
        CREATE TRIGGER route BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION route()";
    let orders = Orders::start(backend, statements).await;
    let site = &orders.site;

    // Nothing shows yet that the trigger works at all.
    orders.publish([json!({"customer": "confidential"})]).await;
    site.wait_for_state("export", "SCHEMA_MISMATCH").await;
    let page = format!("/subscriptions/{}/export", site.api.project);
    for path in [format!("/api/v1{page}/diagnosis"), page] {
        let text = String::from_utf8(site.admin(&path).await.body.to_vec()).unwrap();
        assert!(text.contains("42P01") && !text.contains("confidential"), "{text}");
    }
    assert!(!site.log().contains("confidential"));

    orders.publish([json!({"customer": "known"})]).await;
    assert!(site.api.take(&orders.dead).await.message.attributes[REASON].contains("of_confidential"));
    orders.publish([json!({"customer": "other"})]).await;
    assert!(site.api.take(&orders.dead).await.message.attributes[REASON].contains("of_other"));
    site.wait_for_state("export", "ACTIVE").await;
    assert_eq!((orders.count(), orders.database.sql("SELECT count(*) FROM sales.of_known").as_str()), (1, "1"));
}

async fn a_table_that_rejects_every_row_costs_no_attempts(backend: Backend) {
    let statements = "CREATE TABLE orders (day int) PARTITION BY LIST (day); CREATE TABLE first PARTITION OF orders FOR VALUES IN (1); \
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''closed''; END'";
    let orders = Orders::start(backend, statements).await;
    orders.publish([json!({"day": 1})]).await;
    orders.site.wait_until_drained("export").await;
    let changes = [
        ("SELECT", "NOT_FOUND", "CREATE TABLE second PARTITION OF orders FOR VALUES IN (2)"),
        (
            "ALTER TABLE orders ADD x int NOT NULL DEFAULT 0; ALTER TABLE orders ALTER x DROP DEFAULT",
            "SCHEMA_MISMATCH",
            "ALTER TABLE orders DROP x",
        ),
        (
            "ALTER TABLE orders ADD CONSTRAINT never CHECK (false) NOT VALID",
            "SCHEMA_MISMATCH",
            "ALTER TABLE orders DROP CONSTRAINT never",
        ),
        (
            "CREATE TRIGGER t AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION refuse()",
            "SCHEMA_MISMATCH",
            "DROP TRIGGER t ON orders",
        ),
    ];
    for (round, (change, state, fix)) in changes.into_iter().enumerate() {
        create_tables(&orders.database, change);
        orders.publish([json!({"day": 2}), json!({"day": 2})]).await;
        orders.site.wait_for_state("export", state).await;
        create_tables(&orders.database, fix);
        orders.site.wait_until_drained("export").await;
        orders.site.wait_for_state("export", "ACTIVE").await;
        assert_eq!(orders.count(), 3 + 2 * round, "{change}");
    }
    assert!(!orders.site.diagnosis("export").await.to_string().contains("export_messages_failing"));
}

async fn good_rows_are_found_among_many_rejected_ones(backend: Backend) {
    let statements = "CREATE TABLE orders (at timestamptz DEFAULT now(), id int UNIQUE DEFERRABLE INITIALLY DEFERRED, CHECK (id % 2 = 0)); \
        CREATE TABLE parted (day int) PARTITION BY LIST (day); CREATE TABLE first PARTITION OF parted FOR VALUES IN (1)";
    let orders = Orders::start(backend, statements).await;
    let site = &orders.site;
    orders.publish((0..240).chain([238]).map(|id| json!({"id": id}))).await;
    site.wait_until_drained("export").await;
    assert_eq!((orders.count(), site.api.pull(&orders.dead, 121).await.len()), (120, 121));
    let commits: usize = orders.database.sql("SELECT count(DISTINCT at) FROM sales.orders").parse().unwrap();
    assert!(commits < 60, "the good rows took {commits} transactions");

    // The good row is behind more rejected ones than a batch has.
    site.update("export", "bigqueryConfig", json!({"bigqueryConfig": by_table_schema("parted")})).await.success();
    orders.publish((0..600).map(|_| json!({"day": 2}))).await;
    site.wait_for_state("export", "NOT_FOUND").await;
    orders.publish([json!({"day": 1})]).await;
    site.wait_until_drained("export").await;
    assert_eq!(orders.database.sql("SELECT count(*) FROM sales.parted"), "1");
}

async fn a_broken_table_with_a_primary_key_costs_no_attempts(backend: Backend) {
    let statements = "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE audit (); \
        CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO sales.audit DEFAULT VALUES; RETURN NEW; END'; \
        CREATE TRIGGER log AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION log()";
    let orders = Orders::start(backend, statements).await;
    orders.publish([json!({"id": 1})]).await;
    orders.site.wait_until_drained("export").await;

    create_tables(&orders.database, "ALTER TABLE audit RENAME TO renamed");
    orders.publish([json!({"id": 2}), json!({"id": 3})]).await;
    orders.site.wait_for_state("export", "SCHEMA_MISMATCH").await;
    create_tables(&orders.database, "ALTER TABLE renamed RENAME TO audit");
    orders.site.wait_until_drained("export").await;
    assert_eq!(orders.count(), 3);
}

async fn rows_that_wait_for_a_change_of_type_are_encoded_again(backend: Backend) {
    let orders = Orders::start(backend, "CREATE TABLE orders (amount numeric)").await;
    // The change is committed as soon as the export, which has seen the old type, waits for its lock.
    let change = "ALTER TABLE sales.orders ALTER amount TYPE numeric(9, 2); DO $$ BEGIN FOR i IN 1..12000 LOOP \
        EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE relation = 'sales.orders'::regclass AND NOT granted); \
        PERFORM pg_sleep(0.01); END LOOP; END $$";
    let mut changing = orders.database.tool("psql", "postgres").args(["-Xqc", change]).spawn().unwrap();
    let locks = "SELECT count(*) FROM pg_locks WHERE relation = 'sales.orders'::regclass AND mode = 'AccessExclusiveLock'";
    let is_locked = async || orders.database.sql(locks) == "1";
    crate::fixture::eventually("the table is locked", crate::fixture::wait::SOON, is_locked).await;
    orders.publish([json!({"amount": "1.005"})]).await;
    assert!(changing.wait().unwrap().success());
    // The value does not fit the new type. It is the table that changed, so the message waits.
    orders.site.wait_for_state("export", "SCHEMA_MISMATCH").await;
    assert_eq!(orders.count(), 0);
    orders.database.sql("ALTER TABLE sales.orders ALTER amount TYPE numeric");
    orders.site.wait_until_drained("export").await;
    assert_eq!(orders.database.sql("SELECT amount FROM sales.orders"), "1.005");
}
