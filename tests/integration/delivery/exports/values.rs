//! A value is stored exactly, or its message fails. `PROPTEST_RNG_SEED` and `PROPTEST_CASES` select the random tables.

mod encoding;
mod pairs;

use std::collections::BTreeSet;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use self::{
    encoding::{Field, Mode, Shape},
    pairs::PAIRS,
};
use super::*;

for_one_backend!(
    #[ignore = "needs PostgreSQL; run tests/run"]
    random_messages_are_stored_exactly_or_fail,
    an_avro_null_fits_every_nullable_column,
    text_has_one_reading_or_fails
);

const MESSAGES: usize = 12;
const MAX_COLUMNS: usize = 6;
/// Settings under which PostgreSQL would read ambiguous text differently.
const UNUSUAL: &str = "timezone = 'Asia/Tokyo'\ndatestyle = 'SQL, DMY'\nintervalstyle = sql_standard";

/// A message, and a condition that its row must meet. Without one, the message must fail.
type Case = (Vec<u8>, Option<String>);

struct Bench {
    site: Site,
    database: Postgres,
    policy: Value,
    dead: String,
    failing: BTreeSet<String>,
    /// Queries, each of which must count one row.
    checks: Vec<(String, String)>,
    exports: Vec<String>,
}

impl Bench {
    async fn start(backend: Backend) -> Self {
        let database = Postgres::start(UNUSUAL);
        let site = Site::start(backend, Some(&database)).await;
        let (policy, dead) = site.dead_letters().await;
        Self { site, database, policy, dead, failing: BTreeSet::new(), checks: Vec::new(), exports: Vec::new() }
    }

    /// `flag` selects the mode.
    async fn export(&mut self, id: &str, topic: &str, columns: &str, flag: &str, cases: Vec<Case>) {
        let metadata = "subscription_name text, message_id text, publish_time timestamptz(3), attributes jsonb";
        create_tables(&self.database, &format!("CREATE TABLE {id} ({columns}, {metadata})"));
        let config = json!({"table": format!("shop.sales.{id}"), "writeMetadata": true, flag: true});
        let created = self.site.create(id, topic, json!({"bigqueryConfig": config, "deadLetterPolicy": self.policy})).await;
        assert_eq!(created.status, 200, "{columns}: {}", created.json());
        let label =
            |index: usize, data: &[u8]| format!("{id} {index}: {} in {columns}", data.escape_ascii()).chars().take(600).collect();
        let labels: Vec<String> = cases.iter().enumerate().map(|(index, (data, _))| label(index, data)).collect();
        let messages = cases.iter().zip(&labels).map(|((data, _), label)| message(data).attribute("case", label));
        let ids = self.site.api.publish(topic, messages).await;
        for (((_, condition), label), message_id) in cases.into_iter().zip(labels).zip(ids) {
            match condition {
                Some(condition) => {
                    self.checks.push((label, format!("SELECT FROM sales.{id} WHERE message_id = '{message_id}' AND {condition}")))
                }
                None => _ = self.failing.insert(label),
            }
        }
        self.exports.push(id.into());
    }

    async fn verify(self) {
        for id in &self.exports {
            self.site.wait_until_drained(id).await;
        }
        let (client, mut wrong) = (self.database.connect("postgres").await, Vec::new());
        client.batch_execute("SET TimeZone = 'UTC'; SET DateStyle = 'ISO'; SET IntervalStyle = 'postgres'").await.unwrap();
        for (label, query) in &self.checks {
            if client.query_typed(query, &[]).await.expect(query).len() != 1 {
                wrong.push(format!("not stored exactly: {label}\n  {query}"));
            }
        }
        let count = self.site.diagnosis("dead").await["backlog"]["messages"].as_u64().unwrap();
        let mut failing = self.failing;
        for letter in self.site.api.pull(&self.dead, count as usize).await {
            let attributes = &letter.message.attributes;
            if !failing.remove(&attributes["case"]) || !attributes[REASON].starts_with("column ") {
                wrong.push(format!("failed: {}\n  {}", attributes["case"], attributes[REASON]));
            }
        }
        wrong.extend(failing.into_iter().map(|label| format!("did not fail: {label}")));
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}

/// Each round deals every pair of types in every mode into random tables.
async fn random_messages_are_stored_exactly_or_fail(backend: Backend) {
    let setting = |name| std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(1_u64);
    let (random, mut bench) = (&mut StdRng::seed_from_u64(setting("PROPTEST_RNG_SEED")), Bench::start(backend).await);
    for mode in (0..setting("PROPTEST_CASES").div_ceil(100)).flat_map(|_| Mode::ALL) {
        let mut pairs: Vec<_> = PAIRS.iter().filter(|pair| mode.has(pair)).collect();
        pairs.shuffle(random);
        for pairs in pairs.chunks(MAX_COLUMNS) {
            let id = format!("table{}", bench.exports.len());
            let shapes = [Shape::Single, Shape::Optional, Shape::Repeated];
            let fields: Vec<_> = pairs.iter().map(|pair| Field { pair, shape: shapes[random.random_range(0..3)] }).collect();
            let columns: Vec<_> = fields.iter().enumerate().map(|(index, field)| field.column(index)).collect();
            let (topic, flag) = match mode.schema(&fields) {
                Some((kind, definition, encoding)) => {
                    (bench.site.typed_topic(&id, kind, &definition, encoding).await, "useTopicSchema")
                }
                None => (bench.site.api.create_topic(&id).await, "useTableSchema"),
            };
            let cases = (0..MESSAGES).map(|_| mode.message(&fields, random)).collect();
            bench.export(&id, &topic, &columns.join(", "), flag, cases).await;
        }
    }
    for (index, (column, cast)) in [("bytea", "data"), ("text", "convert_to(data, 'UTF8')")].into_iter().enumerate() {
        let case = |_| {
            let data = [b"x".to_vec(), if random.random() { pairs::bytes(random) } else { pairs::text(random).into() }].concat();
            let fits = column == "bytea" || (str::from_utf8(&data).is_ok() && !data.contains(&0));
            let condition = fits.then(|| format!("{cast} = {}", pairs::bytea(&data)));
            (data, condition)
        };
        let (id, cases) = (format!("plain{index}"), (0..MESSAGES).map(case).collect());
        let topic = bench.site.api.create_topic(&id).await;
        bench.export(&id, &topic, &format!("data {column}"), "dropUnknownFields", cases).await;
    }
    assert!(bench.checks.len() > 100 && bench.failing.len() > 30, "{} and {}", bench.checks.len(), bench.failing.len());
    bench.verify().await;
}

/// Each line has a column's type, a JSON value, and the stored value as text, or `fails`.
const TEXTS: &str = r#"
    timestamptz | "2026-03-01T09:30:00+02:00" | 2026-03-01 07:30:00+00
    timestamptz | "2026-3-1 9:30:00.5-8" | 2026-03-01 17:30:00.5+00
    timestamptz | "2026-03-01 09:30:00 GMT+2" | 2026-03-01 07:30:00+00
    timestamptz | "2026-03-01t09:30+0530" | 2026-03-01 04:00:00+00
    timestamptz | "2026-07-01 09:30:00 Europe/Paris" | 2026-07-01 07:30:00+00
    timestamptz | "2026-10-25 02:30:00 Europe/Paris" | 2026-10-25 00:30:00+00
    timestamptz | "2026-03-01T09:30:00.123456000Z" | 2026-03-01 09:30:00.123456+00
    timestamptz | "2026/03/01" | 2026-03-01 00:00:00+00
    timestamptz | "2026-03-01T09:30:00.1234567Z" | fails
    timestamptz | "2026-03-01 09:30:00 CST" | fails
    timestamptz | "2026-03-01 09:30:00 PM" | fails
    timestamptz | "2026-03-01 09:30:60" | fails
    timestamptz | "2026-02-30 09:30:00" | fails
    timestamptz | "20260301" | fails
    timestamptz | "now" | fails
    timestamptz | 1.5 | fails
    timestamp | "2026-03-01T09:30:00+02:00" | 2026-03-01 07:30:00
    timestamp | 1777774225817600 | fails
    date | "2026-03-01T00:00:00Z" | 2026-03-01
    date | "2026-03-01T23:00:00-05:00" | fails
    date | "03/01/26" | fails
    date | 20260301 | fails
    time | "09:30Z" | 09:30:00
    time | "09:30+02:00" | fails
    time | "24:00:00" | fails
    timetz | "09:30-02:30" | 09:30:00-02:30
    interval | "-1-2 3 -4:05:06.7" | -1 years -2 mons +3 days -04:05:06.7
    interval | "P1Y2M3W4DT5H6M7.5S" | 1 year 2 mons 25 days 05:06:07.5
    interval | "-1 day 02:00:00" | -1 days +02:00:00
    interval | "1.5 hours 30s" | 01:30:30
    interval | "1.5 months" | fails
    interval | "90" | fails
    interval(0) | "0.5s" | fails
    tstzrange | "[2026-03-01 09:30 GMT+2, UNBOUNDED)" | ["2026-03-01 07:30:00+00",)
    daterange | "[03/01/26,04/01/26)" | fails
    bigint | 1e3 | 1000
    bigint | "-9223372036854775808" | -9223372036854775808
    bigint | 1.0000000000000001 | fails
    bigint | 1e999999999 | fails
    numeric | 1.50 | 1.50
    numeric | 123456789012345678901234567890.123456789 | 123456789012345678901234567890.123456789
    numeric | "1e-99999" | fails
    numeric | "1,5" | fails
    money | "19.999" | fails
    float8 | 0.10000000000000001 | 0.1
    float8 | "-Infinity" | -Infinity
    float8 | 5e-324 | 5e-324
    float8 | 1e-400 | fails
    float8 | 1e400 | fails
    real | 0.1 | 0.1
    real | 16777217 | fails
    boolean | "TRUE" | true
    boolean | "tr" | fails
    varchar(2) | "ab " | fails
    name | "1234567890123456789012345678901234567890123456789012345678901234" | fails
    jsonb | {"a": {"a": "\\", "b": ":"}, "b": [{"a": 1}]} | {"a": {"a": "\\", "b": ":"}, "b": [{"a": 1}]}
    jsonb | {"a": [{"b": 1, "\u0062": 2}]} | fails
    json | {"a": 1, "a": 2} | {"a": 1, "a": 2}
"#;

async fn text_has_one_reading_or_fails(backend: Backend) {
    let mut bench = Bench::start(backend).await;
    let lines: Vec<Vec<_>> = TEXTS.trim().lines().map(|line| line.trim().split(" | ").collect()).collect();
    let columns: Vec<_> = lines.iter().enumerate().map(|(index, line)| format!("f{index} {}", line[0])).collect();
    let case = |(index, line): (usize, &Vec<&str>)| {
        let condition = (line[2] != "fails").then(|| format!("f{index}::text = '{}'", line[2]));
        (format!(r#"{{"f{index}": {}}}"#, line[1]).into_bytes(), condition)
    };
    let topic = bench.site.api.create_topic("texts").await;
    bench.export("texts", &topic, &columns.join(", "), "useTableSchema", lines.iter().enumerate().map(case).collect()).await;

    // Proto3 cannot tell an unset field from an empty one.
    let definition =
        "syntax = 'proto3'; message M { int64 id = 1; string at = 2; bytes total = 3; int64 civil = 4; string note = 5; }";
    let topic = bench.site.typed_topic("unset", "PROTOCOL_BUFFER", definition, "BINARY").await;
    let condition = "at IS NULL AND total = 7 AND civil IS NULL AND note = ''";
    let columns = "id int, at timestamptz, total numeric DEFAULT 7, civil timestamp, note text";
    bench.export("unset", &topic, columns, "useTopicSchema", vec![(b"\x08\x01".into(), Some(condition.into()))]).await;
    bench.verify().await;
}

async fn an_avro_null_fits_every_nullable_column(backend: Backend) {
    let mut bench = Bench::start(backend).await;
    let schema = r#"{"type": "record", "name": "R", "fields": [{"name": "a", "type": "null"}, {"name": "b", "type": ["null"]},
        {"name": "c", "type": {"type": "array", "items": "null"}}]}"#;
    let topic = bench.site.typed_topic("nulls", "AVRO", schema, "JSON").await;
    let case = (br#"{"a": null, "b": null, "c": [null]}"#.to_vec(), Some("a IS NULL AND b IS NULL AND c = '{NULL}'".into()));
    bench.export("nulls", &topic, "a bigint DEFAULT 1, b boolean, c integer[]", "useTopicSchema", vec![case]).await;

    create_tables(&bench.database, "CREATE TABLE required (a bigint NOT NULL, b boolean, c integer[])");
    let config = json!({"bigqueryConfig": {"table": "shop.sales.required", "useTopicSchema": true}});
    let rejection = bench.site.create("required", &topic, config).await.json().to_string();
    assert!(rejection.contains("must be nullable"), "{rejection}");
    bench.verify().await;
}
