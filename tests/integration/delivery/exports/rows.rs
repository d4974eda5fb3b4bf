//! BigQuery subscriptions.

use std::collections::BTreeMap;

use super::*;

for_every_backend!(
    #[before_commit(Embedded, TwoNodes)]
    #[ignore = "needs PostgreSQL; run tests/run"]
    a_bad_row_fails_alone_and_a_bad_table_costs_no_attempts
);
for_one_backend!(
    #[ignore = "needs PostgreSQL; run tests/run"]
    values_are_converted_in_every_mode,
    tables_that_do_not_fit_are_rejected,
    rows_that_a_trigger_or_a_new_schema_rejects_are_dead_letters,
    columns_are_found_and_filled_as_postgresql_defines_them,
    row_level_security_and_column_privileges_apply,
    the_backlog_of_a_deleted_topic_is_read_with_its_schema,
);

fn rows(database: &Postgres, table: &str) -> Value {
    serde_json::from_str(&database.sql(&format!("SET TimeZone = 'UTC'; SELECT coalesce(json_agg(t), '[]') FROM sales.{table} t")))
        .unwrap()
}

async fn a_bad_row_fails_alone_and_a_bad_table_costs_no_attempts(backend: Backend) {
    let database = Postgres::start("");
    let site = Site::start(backend, Some(&database)).await;
    create_tables(&database, "CREATE TABLE orders (position serial, id bigint NOT NULL CHECK (id > 0), note text)");
    let (api, (policy, dead)) = (&site.api, site.dead_letters().await);
    let topic = api.create_topic("orders").await;
    let config = json!({"table": "shop:sales.Orders", "useTableSchema": true});
    let subscription = json!({"bigqueryConfig": config, "deadLetterPolicy": policy, "enableMessageOrdering": true});
    site.create("export", &topic, subscription).await.success();

    database.sql("ALTER TABLE sales.orders RENAME TO away");
    let bad = BTreeMap::from([
        (r#"{"id": -1}"#, "violates check constraint"),
        (r#"{"id": "x"}"#, "expected a number"),
        (r#"{"id": 9, "other": 1}"#, "no column for the field \"other\""),
        (r#"{"id": 9, "note": "\u0000"}"#, "NUL"),
        (r#"{"id": 9, "_CHANGE_TYPE": "DELETE"}"#, "change data capture"),
        (r#"{"note": "no ID"}"#, "column id: a value is required"),
        ("{", "not valid JSON"),
    ]);
    let ordered = [r#"{"id": 1}"#, r#"{"id": -1}"#, r#"{"id": 2}"#, "{", r#"{"id": 3}"#];
    let ids = api.publish(&topic, ordered.map(|data| message(data).key("k"))).await;
    let mut failing = vec![ids[1].clone(), ids[3].clone()];
    failing.extend(
        api.publish(&topic, bad.keys().filter(|data| !ordered.contains(data)).chain([&r#"{"ID": 100}"#]).map(message)).await,
    );
    failing.pop();
    site.wait_for_state("export", "NOT_FOUND").await;
    database.sql("REVOKE INSERT ON sales.away FROM landline; ALTER TABLE sales.away RENAME TO orders");
    site.wait_for_state("export", "PERMISSION_DENIED").await;
    assert_eq!(site.diagnosis("export").await["backlog"]["messages"], 11);

    database.sql("GRANT INSERT ON sales.orders TO landline");
    site.wait_until_drained("export").await;
    site.wait_for_state("export", "ACTIVE").await;
    let first_seen = "SELECT string_agg(id::text, ' ' ORDER BY id = 100, at) FROM (SELECT id, min(position) at FROM sales.orders GROUP BY id) t";
    assert_eq!(database.sql(first_seen), "1 2 3 100");
    for letter in api.pull(&dead, bad.len()).await {
        let attributes = &letter.message.attributes;
        assert!(attributes[REASON].contains(bad[letter.text()]), "{}: {attributes:?}", letter.text());
        assert_eq!(attributes["CloudPubSubDeadLetterSourceDeliveryCount"], "5");
    }
    eventually("the diagnosis has a reason", SOON, async || {
        let findings = site.diagnosis("export").await["findings"].to_string();
        findings.contains("export_messages_failing")
            && failing.iter().any(|id| findings.contains(&format!("Message {id} failed")))
    })
    .await;
}

async fn values_are_converted_in_every_mode(backend: Backend) {
    let database = Postgres::start("timezone = 'Asia/Tokyo'");
    let site = Site::start(backend, Some(&database)).await;
    let export = async |id: &str, topic: &str, columns: &str, mut config: Value, messages: Vec<PubsubMessage>| {
        create_tables(&database, &format!("CREATE TABLE \"{id}\"\"; --\" ({columns})"));
        config["table"] = format!("shop.sales.{id}\"; --").into();
        site.create(id, topic, json!({"bigqueryConfig": config})).await.success();
        let ids = site.api.publish(topic, messages).await;
        site.wait_until_drained(id).await;
        site.api.delete_subscription(&site.api.subscription(id)).await;
        (rows(&database, &format!("\"{id}\"\"; --\"")), ids)
    };
    let (plain, text) = (site.api.create_topic("plain").await, "a\tb\r\n\\.\n\\N '); DROP TABLE x; -- \"é\"");

    let columns = "data bytea, subscription_name text, message_id text, publish_time timestamptz, attributes jsonb";
    let sent = vec![message([0, 92, 255]).attribute("a", text).key("k")];
    let (found, ids) = export("bytes", &plain, columns, json!({"writeMetadata": true}), sent).await;
    assert_eq!(database.sql("SELECT publish_time > now() - interval '1 hour' FROM sales.\"bytes\"\"; --\""), "t");
    let expected = json!([{
        "data": "\\x005cff", "subscription_name": site.api.subscription("bytes"), "message_id": ids[0],
        "publish_time": found[0]["publish_time"], "attributes": {"a": text, "ordering_key": "k"},
    }]);
    assert_eq!(found, expected);
    assert_eq!(export("text", &plain, "data text", json!({}), vec![message(text)]).await.0, json!([{"data": text}]));
    assert_eq!(export("json", &plain, "data jsonb", json!({}), vec![message("[1,\n2]")]).await.0, json!([{"data": [1, 2]}]));
    let config = json!({"useTableSchema": true, "dropUnknownFields": true});
    assert_eq!(export("defaults", &plain, "n serial", config.clone(), vec![message("{}")]).await.0, json!([{"n": 1}]));

    let columns = "b boolean, i bigint, f float8, n numeric, \"Odd name\" text, y bytea, j jsonb, r jsonb, t1 timestamptz, t2 timestamptz, \
                   dt timestamp, d date, tm time, u uuid, a text[], ay bytea[], missing text, fixed int DEFAULT 7";
    let uuid = "00000000-0000-0000-0000-000000000001";
    let sent = json!({
        "b": true, "i": "9007199254740993", "f": 1.5, "n": "0.25", "odd NAME": text, "y": "AP8=", "j": "{\"a\": 1}", "r": {"b": [2]},
        "t1": 1_700_000_000_000_001_u64, "t2": "2024-01-02 03:04:05", "dt": 142_431_024_298_590_214_u64, "d": 19_000, "tm": "12:30:00",
        "u": uuid, "a": [text, null, "NULL"], "ay": ["AP8"], "unknown": {},
    });
    let expected = json!([{
        "b": true, "i": 9_007_199_254_740_993_u64, "f": 1.5, "n": 0.25, "Odd name": text, "y": "\\x00ff", "j": {"a": 1}, "r": {"b": [2]},
        "t1": "2023-11-14T22:13:20.000001+00:00", "t2": "2024-01-02T03:04:05+00:00", "dt": "2024-01-02T03:04:05.000006",
        "d": "2022-01-08", "tm": "12:30:00", "u": uuid, "a": [text, null, "NULL"], "ay": ["\\x00ff"], "missing": null, "fixed": 7,
    }]);
    assert_eq!(export("table", &plain, columns, config, vec![message(sent.to_string())]).await.0, expected);

    let avro = json!({"type": "record", "name": "R", "fields": [
        {"name": "at", "type": ["null", {"type": "long", "logicalType": "timestamp-millis"}]},
        {"name": "tm", "type": {"type": "int", "logicalType": "time-millis"}},
        {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}},
        {"name": "size", "type": {"type": "enum", "name": "Size", "symbols": ["S", "M"]}},
        {"name": "tags", "type": {"type": "array", "items": "string"}},
        {"name": "extra", "type": {"type": "map", "values": "int"}},
    ]});
    let as_json = r#"{"at": {"long": 1}, "tm": 2, "price": "\u00ff", "size": "M", "tags": ["x"], "extra": {"k": 3}}"#;
    let avro_columns = "at timestamptz, tm time, price numeric, size bigint, tags text[], extra jsonb";
    let avro_row = json!({
        "at": "1970-01-01T00:00:00.001+00:00", "tm": "00:00:00.002", "price": -0.01, "size": 1, "tags": ["x"], "extra": {"k": 3},
    });
    let proto = "syntax = 'proto3'; message M { enum E { A = 0; B = 1; } message N { int32 n = 1; } \
                 int64 big_id = 1; E e = 2; N nested = 3; string unset = 4; optional bool absent = 5; }";
    let proto_columns = "big_id bigint, e bigint, nested jsonb, unset text NOT NULL, absent boolean";
    let proto_row = json!({"big_id": 5, "e": 1, "nested": {"n": 2}, "unset": "", "absent": null});
    let (avro, proto) =
        (("AVRO", &*avro.to_string(), avro_columns, &avro_row), ("PROTOCOL_BUFFER", proto, proto_columns, &proto_row));
    for (id, (kind, definition, columns, row), encoding, data) in [
        ("avro-json", avro, "JSON", as_json.as_bytes()),
        ("avro-binary", avro, "BINARY", b"\x02\x02\x04\x02\xff\x02\x02\x02x\x00\x02\x02k\x06\x00"),
        ("proto-json", proto, "JSON", br#"{"bigId": "5", "e": "B", "nested": {"n": 2}}"#),
        ("proto-binary", proto, "BINARY", b"\x08\x05\x10\x01\x1a\x02\x08\x02"),
    ] {
        let topic = site.typed_topic(id, kind, definition, encoding).await;
        assert_eq!(
            export(id, &topic, columns, json!({"useTopicSchema": true}), vec![message(data)]).await.0,
            json!([row]),
            "{id}"
        );
    }
}

async fn tables_that_do_not_fit_are_rejected(backend: Backend) {
    let database = Postgres::start("");
    let site = Site::start(backend, Some(&database)).await;
    let _broker = Fixture::start_with(backend, &[("BROKER_URL", &database.url())]).await;
    create_tables(
        &database,
        "CREATE TABLE plain (data text); CREATE UNLOGGED TABLE unlogged (data text); CREATE TABLE number (data int, id bool); \
         CREATE TABLE strict (data text, id bigint NOT NULL); CREATE TABLE fits (id bigint); \
         CREATE TABLE parted (data text) PARTITION BY LIST (data); CREATE UNLOGGED TABLE part PARTITION OF parted DEFAULT; \
         CREATE TABLE timed (id timestamptz); CREATE TABLE rounding (id interval day NOT NULL); \
         CREATE TABLE guarded (data text); ALTER TABLE guarded ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    );
    database.sql("CREATE TABLE sales.numbered (id serial, data text); GRANT INSERT ON sales.numbered TO landline");
    let schema = r#"{"type": "record", "name": "R", "fields": [{"name": "id", "type": ["null", "long"]}]}"#;
    let topic = site.typed_topic("orders", "AVRO", schema, "JSON").await;
    for (table, flag, status, cause) in [
        ("sales.missing", "useTableSchema", "FAILED_PRECONDITION", "does not exist"),
        ("gone.plain", "useTableSchema", "PERMISSION_DENIED", "denied"),
        ("broker.records", "useTableSchema", "PERMISSION_DENIED", "denied"),
        ("sales.unlogged", "useTableSchema", "INVALID_ARGUMENT", "unlogged"),
        ("sales.parted", "useTableSchema", "INVALID_ARGUMENT", "unlogged"),
        ("sales.plain", "writeMetadata", "INVALID_ARGUMENT", "column subscription_name"),
        ("sales.number", "dropUnknownFields", "INVALID_ARGUMENT", "column data"),
        ("sales.strict", "dropUnknownFields", "INVALID_ARGUMENT", "id gets no value"),
        ("sales.plain", "useTopicSchema", "INVALID_ARGUMENT", "no column for the field"),
        ("sales.number", "useTopicSchema", "INVALID_ARGUMENT", "column of type bool"),
        ("sales.strict", "useTopicSchema", "INVALID_ARGUMENT", "must be nullable"),
        ("sales.timed", "useTopicSchema", "INVALID_ARGUMENT", "column of type timestamptz"),
        ("sales.rounding", "useTableSchema", "INVALID_ARGUMENT", "id gets no value"),
        ("sales.guarded", "dropUnknownFields", "PERMISSION_DENIED", "denied"),
        ("sales.numbered", "dropUnknownFields", "PERMISSION_DENIED", "denied"),
    ] {
        let answer =
            site.create("export", &topic, json!({"bigqueryConfig": {"table": format!("shop.{table}"), flag: true}})).await;
        assert_eq!(answer.error_status(), status, "{table} {flag}");
        assert!(answer.json().to_string().contains(cause), "{table} {flag}: {}", answer.json());
    }

    site.create("export", &topic, json!({"bigqueryConfig": {"table": "shop.sales.fits", "useTopicSchema": true}}))
        .await
        .success();
    database.sql("ALTER TABLE sales.fits RENAME id TO other");
    site.api.publish_texts(&topic, &[r#"{"id": {"long": 1}}"#]).await;
    site.wait_for_state("export", "SCHEMA_MISMATCH").await;
    database.sql("ALTER TABLE sales.fits RENAME other TO id");
    site.wait_until_drained("export").await;
    assert_eq!(rows(&database, "fits"), json!([{"id": 1}]));
}

async fn rows_that_a_trigger_or_a_new_schema_rejects_are_dead_letters(backend: Backend) {
    let database = Postgres::start("");
    let site = Site::start(backend, Some(&database)).await;
    create_tables(
        &database,
        "CREATE TABLE orders (count bigint, price bigint); \
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''empty'' USING ERRCODE = ''45000''; END'; \
         CREATE TRIGGER refuse BEFORE INSERT ON orders FOR EACH ROW WHEN (NEW.count = 0) EXECUTE FUNCTION refuse()",
    );
    let schema = |names: [&str; 2]| {
        json!({"type": "record", "name": "R", "fields": names.map(|name| json!({"name": name, "type": "long"}))}).to_string()
    };
    let topic = site.typed_topic("orders", "AVRO", &schema(["count", "price"]), "BINARY").await;
    site.typed_topic("swapped", "AVRO", &schema(["price", "count"]), "BINARY").await;
    let (policy, dead) = site.dead_letters().await;
    let config = json!({"table": "shop.sales.orders", "useTopicSchema": true});
    site.create("export", &topic, json!({"bigqueryConfig": config, "deadLetterPolicy": policy})).await.success();
    site.api.publish(&topic, [message([0, 2]), message([2, 4])]).await;
    assert!(site.api.take(&dead).await.message.attributes[REASON].contains("empty"));

    database.sql("ALTER TABLE sales.orders RENAME TO away");
    site.api.publish(&topic, [message([6, 8])]).await;
    site.wait_for_state("export", "NOT_FOUND").await;
    let settings = json!({"schemaSettings": {"schema": site.api.schema("swapped"), "encoding": "BINARY"}});
    site.send("PATCH", "topics/orders", json!({"topic": settings, "updateMask": "schemaSettings"})).await.success();
    database.sql("ALTER TABLE sales.away RENAME TO orders");
    site.wait_until_drained("export").await;
    assert!(site.api.take(&dead).await.message.attributes[REASON].contains("no longer uses"));
    assert_eq!(rows(&database, "orders"), json!([{"count": 1, "price": 2}]));
}

async fn columns_are_found_and_filled_as_postgresql_defines_them(backend: Backend) {
    let database = Postgres::start("");
    let site = Site::start(backend, Some(&database)).await;
    let long = "é".repeat(40);
    let domains = "CREATE DOMAIN blob AS bytea; CREATE DOMAIN photo AS blob; CREATE DOMAIN album AS photo[]; \
                   CREATE DOMAIN rank AS int NOT NULL DEFAULT 7; CREATE DOMAIN level AS rank";
    let columns = format!("{long} int, \"Name\" text, name text, photo photo, album album, level level");
    create_tables(&database, &format!("{domains}; CREATE TABLE orders ({columns})"));
    let topic = site.api.create_topic("orders").await;
    let config = json!({"table": "shop.sales.orders", "useTableSchema": true, "dropUnknownFields": true});
    site.create("export", &topic, json!({"bigqueryConfig": config})).await.success();
    let sent = json!({long.clone(): 1, "name": "lower", "Name": "upper", "photo": "AAE=", "album": ["AAI="]});
    site.api.publish(&topic, [message(sent.to_string())]).await;
    site.wait_until_drained("export").await;
    let expected =
        json!({"é".repeat(31): 1, "name": "lower", "Name": "upper", "photo": "\\x0001", "album": ["\\x0002"], "level": 7});
    assert_eq!(rows(&database, "orders"), json!([expected]));
}

async fn row_level_security_and_column_privileges_apply(backend: Backend) {
    let database = Postgres::start("");
    let pooler = database.pgbouncer();
    let site = Site::launch(backend, Some((&database, crate::fixture::postgres::url(&[pooler.port]))), json!({}), false).await;
    database.sql(
        "CREATE TYPE sales.size AS ENUM ('S'); \
         CREATE TABLE sales.orders (id int GENERATED ALWAYS AS IDENTITY, note text, size sales.size[], raw bytea, private text); \
         GRANT INSERT (id, note, size, raw) ON sales.orders TO landline; ALTER TABLE sales.orders ENABLE ROW LEVEL SECURITY; \
         CREATE POLICY own ON sales.orders FOR INSERT TO landline WITH CHECK (id > 0)",
    );
    let (topic, (policy, dead)) = (site.api.create_topic("orders").await, site.dead_letters().await);
    site.create("export", &topic, json!({"bigqueryConfig": by_table_schema("orders"), "deadLetterPolicy": policy}))
        .await
        .success();
    let note = "a\tb\r\n\\N '); --";
    let sent = [json!({"id": -1}), json!({"id": 5, "note": note, "size": ["S"], "raw": "AFw="}), json!({"id": 6})];
    site.api.publish(&topic, sent.map(|row| message(row.to_string()))).await;
    assert!(site.api.take(&dead).await.message.attributes[REASON].contains("row-level security"));
    let expected = json!([
        {"id": 5, "note": note, "size": ["S"], "raw": "\\x005c", "private": null},
        {"id": 6, "note": null, "size": null, "raw": null, "private": null},
    ]);
    assert_eq!(rows(&database, "orders"), expected);
}

async fn the_backlog_of_a_deleted_topic_is_read_with_its_schema(backend: Backend) {
    let database = Postgres::start("");
    let site = Site::start(backend, Some(&database)).await;
    create_tables(&database, "CREATE TABLE orders (id bigint, note text)");
    let schema =
        r#"{"type": "record", "name": "R", "fields": [{"name": "id", "type": "long"}, {"name": "note", "type": "string"}]}"#;
    let topic = site.typed_topic("orders", "AVRO", schema, "JSON").await;
    let files = json!({"bucket": "archive", "maxBytes": 1000, "avroConfig": {"useTopicSchema": true}});
    site.create("files", &topic, json!({"cloudStorageConfig": files})).await.success();
    site.create("rows", &topic, json!({"bigqueryConfig": {"table": "shop.sales.orders", "useTopicSchema": true}}))
        .await
        .success();
    fs::remove_dir(site.bucket()).unwrap();
    database.sql("ALTER TABLE sales.orders RENAME TO away");
    let order = json!({"id": 1, "note": "n".repeat(1000)});
    site.api.publish(&topic, [message(order.to_string())]).await;
    site.api.delete_topic(&topic).await;

    fs::create_dir(site.bucket()).unwrap();
    database.sql("ALTER TABLE sales.away RENAME TO orders");
    for id in ["files", "rows"] {
        site.wait_until_drained(id).await;
        site.wait_for_state(id, "ACTIVE").await;
    }
    assert_eq!(rows(&database, "orders"), json!([order]));
    let file = files_in(&site.bucket()).remove(0);
    assert_eq!(Value::try_from(apache_avro::Reader::new(&file[..]).unwrap().next().unwrap().unwrap()).unwrap(), order);
}
