//! What only the PostgreSQL broker has: publishing from SQL, the backlog view, and its own outages.

use std::time::Duration;

use landline::api::proto::pubsub::{
    CreateSchemaRequest, DeadLetterPolicy, Encoding, JavaScriptUdf, MessageTransform, Schema, SchemaSettings, Topic,
    message_transform::Transform, schema::Type,
};
use tokio_postgres::{Client, error::SqlState};
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::{
    fixture::{
        Api, Backend, Fixture,
        api::{channel, publish_request},
        eventually, message,
        message::texts,
        postgres::Postgres,
        wait::SOON,
    },
    tests_on,
};

tests_on! { [postgres_two_nodes PostgresTwoNodes]
    a_message_is_published_if_and_when_its_transaction_commits
    competing_nodes_publish_each_row_once_and_in_order_across_crashes
    rows_pass_through_transforms_schemas_and_filters
}
tests_on! { [postgres Postgres]
    publishing_and_the_backlog_view_need_their_grants
    invalid_arguments_fail_the_callers_statement
    a_chunk_that_is_lost_between_read_and_write_hides_no_later_message
    rows_are_published_and_rejected_after_the_outbox_sequence_restarts
    locks_on_the_outbox_delay_only_its_rows
    text_that_has_no_utf8_form_affects_only_its_row
    a_slow_transform_delays_only_its_topic
    a_dead_letter_is_forwarded_at_the_size_limit
    an_unreachable_database_makes_the_node_unavailable_until_it_returns
}

fn database(fixture: &Fixture) -> &Postgres {
    fixture.postgres.as_ref().unwrap()
}

async fn publish(client: &Client, topic: &str, data: &str) -> i64 {
    client.query_one("SELECT landline.publish($1, $2)", &[&topic, &data.as_bytes()]).await.unwrap().get(0)
}

async fn a_message_is_published_if_and_when_its_transaction_commits(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let (slow, quick) = tokio::join!(database(&fixture).connect("landline"), database(&fixture).connect("landline"));
    slow.batch_execute("BEGIN").await.unwrap();
    publish(&slow, &topic, "late").await;
    quick.batch_execute(&format!("BEGIN; SELECT landline.publish('{topic}', 'never'); ROLLBACK")).await.unwrap();
    quick
        .batch_execute(&format!(r#"SELECT landline.publish('{topic}', '\x00ff', '{{"größe": "it''s"}}', 'key')"#))
        .await
        .unwrap();
    let first = api.take(&subscription).await.message;
    assert_eq!((&first.data[..], &*first.attributes["größe"], &*first.ordering_key), (&[0, 255][..], "it's", "key"));
    api.assert_drained(&topic, &subscription).await;
    slow.batch_execute("COMMIT").await.unwrap();
    assert_eq!(api.take(&subscription).await.text(), "late");
    api.assert_drained(&topic, &subscription).await;
}

async fn competing_nodes_publish_each_row_once_and_in_order_across_crashes(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let client = database(&fixture).connect("landline").await;
    for batch in 0..4 {
        let sql =
            format!("SELECT landline.publish('{topic}', ({batch} * 1500 + n)::text::bytea) FROM generate_series(0, 1499) n");
        client.batch_execute(&sql).await.unwrap();
        fixture.nodes[batch % 2].restart();
    }
    let api = fixture.api_of_node(0, &api).await;
    let received = api.pull(&subscription, 6000).await;
    assert!(texts(&received).into_iter().eq((0..6000).map(|n| n.to_string())));
    assert_eq!(database(&fixture).sql("SELECT messages, (SELECT count(*) FROM landline.outbox) FROM landline.backlog"), "6000|0");
}

async fn rows_pass_through_transforms_schemas_and_filters(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let definition = r#"{"type":"record","name":"R","fields":[{"name":"n","type":"int"}]}"#.into();
    let schema = Some(Schema { r#type: Type::Avro as i32, definition, ..Default::default() });
    let schema = api.ok(CreateSchemaRequest { parent: api.parent(), schema, schema_id: "numbers".into() }).await.name;
    let code = r#"function f(m) {
        if (m.data === 'throw') throw new Error('no thanks');
        return m.data === 'drop' ? null : { data: `{"n":${m.data}}`, attributes: { n: m.data } };
    }"#;
    let transform = Some(Transform::JavascriptUdf(JavaScriptUdf { function_name: "f".into(), code: code.into() }));
    let topic = Topic {
        name: api.topic("checked"),
        schema_settings: Some(SchemaSettings { schema, encoding: Encoding::Json as i32, ..Default::default() }),
        message_transforms: vec![MessageTransform { transform, ..Default::default() }],
        ..Default::default()
    };
    let topic = api.ok(topic).await.name;
    let subscription = api.create_subscription_with("filtered", &topic, |s| s.filter = r#"attributes.n != "2""#.into()).await;

    let client = database(&fixture).connect("landline").await;
    client.batch_execute("BEGIN").await.unwrap();
    let mut rejected = vec![(publish(&client, &api.topic("absent"), "1").await, "not found")];
    for (data, reason) in
        [("1", ""), ("2", ""), ("true", "schema"), ("drop", ""), ("throw", "no thanks"), ("", "empty"), ("3", "")]
    {
        let id = publish(&client, &topic, data).await;
        rejected.extend((!reason.is_empty()).then_some((id, reason)));
    }
    client.batch_execute("COMMIT").await.unwrap();
    assert_eq!(texts(&api.pull(&subscription, 2).await), [r#"{"n":1}"#, r#"{"n":3}"#]);
    let rows = client.query("SELECT id, reason FROM landline.rejected ORDER BY id", &[]).await.unwrap();
    assert_eq!(rows.len(), rejected.len());
    for (row, (id, part)) in rows.iter().zip(rejected) {
        let reason: &str = row.get(1);
        assert!(row.get::<_, i64>(0) == id && reason.contains(part), "row {id}: {reason}");
    }
}

async fn publishing_and_the_backlog_view_need_their_grants(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let (topic, subscription) = fixture.api().await.pair().await;
    database(&fixture).sql("CREATE ROLE shop LOGIN; GRANT USAGE ON SCHEMA landline TO shop");
    let shop = database(&fixture).connect("shop").await;
    let is_denied =
        async |sql: &str| shop.batch_execute(sql).await.is_err_and(|e| e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE));
    assert!(is_denied(&format!("SELECT landline.publish('{topic}', 'm')")).await && is_denied("TABLE landline.backlog").await);
    database(&fixture).sql("GRANT EXECUTE ON FUNCTION landline.publish TO shop; GRANT SELECT ON landline.backlog TO shop");
    publish(&shop, &topic, "m").await;
    let sql =
        "SELECT FROM landline.backlog WHERE subscription = $1 AND topic = $2 AND messages = 1 AND oldest_publish_time <= now()";
    eventually("the view shows the message", SOON, async || shop.query(sql, &[&subscription, &topic]).await.unwrap().len() == 1)
        .await;
    assert!(is_denied("TABLE landline.outbox").await && is_denied("TABLE landline.chunks").await);
}

async fn invalid_arguments_fail_the_callers_statement(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let client = database(&fixture).connect("landline").await;
    for (arguments, cause) in [
        ("'orders', 'm'", "projects/PROJECT/topics/TOPIC"),
        ("NULL, 'm'", "projects/PROJECT/topics/TOPIC"),
        ("'projects/p/topics/t', 'm', '[]'", "JSON object"),
        (r#"'projects/p/topics/t', 'm', '{"n": 1}'"#, "values are strings"),
        ("'projects/p/topics/t', repeat('x', 10000001)::bytea", "at most 10000000 bytes"),
    ] {
        let error = client.batch_execute(&format!("SELECT landline.publish({arguments})")).await.unwrap_err();
        assert!(error.as_db_error().unwrap().message().contains(cause), "{arguments}: {error:?}");
    }
}

async fn wait_for_sql(fixture: &Fixture, sql: &str, expected: &str) {
    eventually(sql, SOON, async || database(fixture).sql(sql) == expected).await;
}

async fn topic_with_transform(api: &Api, id: &str, code: &str) -> String {
    let transform = Some(Transform::JavascriptUdf(JavaScriptUdf { function_name: "f".into(), code: code.into() }));
    let message_transforms = vec![MessageTransform { transform, ..Default::default() }];
    api.ok(Topic { name: api.topic(id), message_transforms, ..Default::default() }).await.name
}

/// Behind a pooler, this is how a node sees a failover to a standby that lacks the last publish.
async fn a_chunk_that_is_lost_between_read_and_write_hides_no_later_message(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["unreplicated"]).await;
    let client = database(&fixture).connect("landline").await;
    client
        .batch_execute("BEGIN; SELECT pg_advisory_xact_lock(landline.lock_key('queue', id)) FROM landline.queues")
        .await
        .unwrap();
    tokio::join!(api.pull_now(&subscription, 1), async {
        let waits = async || !client.query("SELECT FROM pg_locks WHERE NOT granted", &[]).await.unwrap().is_empty();
        eventually("the write waits", SOON, waits).await;
        client.batch_execute("DELETE FROM landline.chunks; COMMIT").await.unwrap();
    });
    api.publish_texts(&topic, &["confirmed"]).await;
    assert_eq!(api.take(&subscription).await.text(), "confirmed");
}

async fn rows_are_published_and_rejected_after_the_outbox_sequence_restarts(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let publish = format!(
        "SELECT landline.publish('{}', 'm'); SELECT landline.publish('{topic}', n::text::bytea) FROM generate_series(1, 4) n",
        api.topic("absent")
    );
    for (round, restart) in [(1, ""), (2, "TRUNCATE landline.outbox RESTART IDENTITY;")] {
        database(&fixture).sql(&format!("{restart} {publish}"));
        let received = api.pull(&subscription, 4).await;
        assert_eq!(texts(&received), ["1", "2", "3", "4"]);
        api.ack(&subscription, &received).await;
        wait_for_sql(&fixture, "SELECT count(*) FROM landline.rejected", &round.to_string()).await;
        if round == 1 {
            eventually("the floor rises", SOON, async || {
                // An idle node does its maintenance less often.
                api.assert_drained(&topic, &subscription).await;
                tokio::time::sleep(Duration::from_millis(500)).await;
                database(&fixture).sql("SELECT id FROM landline.outbox_floor") == "5"
            })
            .await;
        }
    }
}

async fn locks_on_the_outbox_delay_only_its_rows(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let client = database(&fixture).connect("landline").await;
    for lock in ["LOCK landline.outbox", "LOCK landline.outbox IN SHARE MODE", "SELECT FROM landline.outbox FOR UPDATE"] {
        fixture.nodes[0].kill();
        publish(&client, &topic, "from SQL").await;
        client.batch_execute(&format!("BEGIN; {lock}")).await.unwrap();
        fixture.nodes[0].restart();
        wait_for_status(&fixture, ServingStatus::Serving).await;
        let api = fixture.api_of_node(0, &api).await;
        api.assert_drained(&topic, &subscription).await;
        client.batch_execute("COMMIT").await.unwrap();
        assert_eq!(api.take(&subscription).await.text(), "from SQL", "{lock}");
    }
}

async fn text_that_has_no_utf8_form_affects_only_its_row(_: Backend) {
    let server = Postgres::start("");
    // Byte 129 is neither UTF-8 nor a character of Windows-1252.
    for (name, encoding) in [("ascii", "SQL_ASCII"), ("windows", "WIN1252")] {
        server.create_database(name, encoding);
        let url = format!("{}?dbname={name}", server.url());
        let fixture = Fixture::start_with(Backend::Embedded, &[("BROKER_URL", &url)]).await;
        let api = fixture.api().await;
        let code = "function f(m) { if (m.data === 'throw') throw new Error('no \u{2603}'); return m; }";
        let topic = topic_with_transform(&api, "checked", code).await;
        let subscription = api.create_subscription("checked", &topic).await;
        let client = server.connect_to(name, "landline").await;
        let rows = format!(
            "SELECT landline.publish('{topic}', 'm', ordering_key => chr(129)), landline.publish('{topic}' || chr(129), 'm'),
                    landline.publish('{topic}', 'm', jsonb_build_object('a', chr(129))), landline.publish('{topic}', 'throw'),
                    landline.publish('{topic}', 'fine')"
        );
        client.batch_execute(&rows).await.unwrap();
        assert_eq!(api.take(&subscription).await.text(), "fine");
        let reasons = async || client.query("SELECT reason FROM landline.rejected ORDER BY id", &[]).await.unwrap();
        eventually("four rows are rejected", SOON, async || reasons().await.len() == 4).await;
        for (row, part) in reasons().await.iter().zip(["UTF-8", "UTF-8", "UTF-8", "no "]) {
            assert!(row.get::<_, &str>(0).contains(part), "{encoding}: {}", row.get::<_, &str>(0));
        }
    }
}

async fn a_slow_transform_delays_only_its_topic(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let broken = topic_with_transform(&api, "broken", "function f(m) { for (;;) {} }").await;
    let (topic, subscription) = api.pair().await;
    // More rows than one read returns. Rejecting them all would take ten minutes.
    let rows = format!(
        "SELECT landline.publish('{broken}', 'm') FROM generate_series(1, 1200); SELECT landline.publish('{topic}', 'm')"
    );
    database(&fixture).sql(&rows);
    assert_eq!(api.take(&subscription).await.text(), "m");
    wait_for_sql(&fixture, "SELECT count(*) > 0 FROM landline.rejected", "t").await;
}

async fn a_dead_letter_is_forwarded_at_the_size_limit(_: Backend) {
    let server = Postgres::start("");
    let url = format!("host=127.0.0.1 port={} user=landline dbname=postgres libpq_env=off max_size=4MB", server.port);
    let fixture = Fixture::start_with(Backend::Embedded, &[("BROKER_URL", &url)]).await;
    let api = fixture.api().await;
    let dead_letter_topic = api.create_topic("dead").await;
    let dead = api.create_subscription("dead", &dead_letter_topic).await;
    let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|s| s.dead_letter_policy = Some(policy)).await;
    api.publish_texts(&topic, &["poison"]).await;
    let filler = api.create_topic("filler").await;
    api.create_subscription("filler", &filler).await;
    // With the overhead, this is between 100% and 105% of the limit.
    api.publish_texts(&filler, &[&"x".repeat(4_040_000)]).await;
    assert_eq!(api.fails(publish_request(&topic, [message("m")])).await, Code::ResourceExhausted);
    for _ in 0..5 {
        api.nack(&subscription, &api.pull(&subscription, 1).await).await;
    }
    // A measurement that overlaps the large publish counts it twice, until the next one up to ten seconds later.
    eventually("the dead letter", SOON, async || texts(&api.pull_now(&dead, 1).await) == ["poison"]).await;
}

async fn wait_for_status(fixture: &Fixture, status: ServingStatus) {
    let mut client = HealthClient::new(channel(fixture.nodes[0].address));
    let reached = async || client.check(HealthCheckRequest::default()).await.unwrap().into_inner().status() == status;
    eventually(status.as_str_name(), SOON, reached).await;
}

async fn an_unreachable_database_makes_the_node_unavailable_until_it_returns(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    for node_starts_first in [false, true] {
        fixture.postgres.as_mut().unwrap().kill();
        if node_starts_first {
            fixture.nodes[0].restart();
        }
        let api = fixture.api_of_node(0, &api).await;
        wait_for_status(&fixture, ServingStatus::NotServing).await;
        assert_eq!(api.fails(publish_request(&topic, [message("lost")])).await, Code::Unavailable);
        fixture.postgres.as_mut().unwrap().restart();
        wait_for_status(&fixture, ServingStatus::Serving).await;
        api.assert_drained(&topic, &subscription).await;
    }
}
