//! Export subscriptions. SeaweedFS, Apache's Python library and node failures are in `tests/system/exports`.

mod blame;
mod durability;
mod files;
mod rows;
mod s3;
mod values;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use landline::api::proto::pubsub::{PubsubMessage, Subscription};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::Code;

use crate::{
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS, api, eventually,
        message::{Build, message},
        node::binary,
        postgres::Postgres,
        rest,
        wait::SOON,
    },
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes)]
    a_subscription_switches_between_delivery_types
);
for_one_backend!(
    invalid_exports_are_rejected,
    an_update_raises_the_ack_deadline_unless_it_sets_one,
    the_mapping_is_reloaded,
    a_backup_keeps_exports,
    the_console_shows_and_edits_exports
);

const PASSWORD: &str = "correct horse battery staple";
const REASON: &str = "CloudPubSubDeadLetterSourceDeliveryErrorMessage";

/// Nodes that map the bucket `archive` to a directory, and the dataset `shop.sales` to a server if there is one.
struct Site {
    fixture: Fixture,
    api: Api,
    directory: TempDir,
    has_password: bool,
}

impl Site {
    async fn start(backend: Backend, database: Option<&Postgres>) -> Self {
        Self::launch(backend, database.map(|database| (database, database.url())), json!({}), false).await
    }

    /// With an admin password, and with further `buckets` in the exports file.
    async fn start_protected(backend: Backend, buckets: Value) -> Self {
        Self::launch(backend, None, buckets, true).await
    }

    /// `database` is a server and the URL that the nodes use for it.
    async fn launch(backend: Backend, database: Option<(&Postgres, String)>, buckets: Value, has_password: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (file, bucket) = (directory.path().join("exports.yaml"), directory.path().join("bucket"));
        fs::create_dir(&bucket).unwrap();
        let mut mapping = json!({"buckets": buckets});
        mapping["buckets"]["archive"] = json!({"url": format!("file://{}", bucket.display()), "projects": ["test-project-0"]});
        if let Some((database, url)) = database {
            database.sql("CREATE SCHEMA sales AUTHORIZATION landline");
            let dataset = |schema: &str| json!({"url": url, "schema": schema, "projects": ["*"]});
            mapping["datasets"] =
                json!({"shop.sales": dataset("sales"), "shop.broker": dataset("landline"), "shop.gone": dataset("gone")});
        }
        fs::write(&file, mapping.to_string()).unwrap();
        let password = directory.path().join("password");
        fs::write(&password, PASSWORD).unwrap();
        let [file, password] = [&file, &password].map(|path| path.to_str().unwrap());
        let mut settings = vec![("EXPORTS_FILE", file), ("ADMIN_ADDRESS", OWN_ADDRESS)];
        settings.extend(has_password.then_some(("ADMIN_PASSWORD_FILE", password)));
        let fixture = Fixture::start_with(backend, &settings).await;
        Self { api: fixture.api().await, fixture, directory, has_password }
    }

    fn bucket(&self) -> PathBuf {
        self.directory.path().join("bucket")
    }

    /// `path` is relative to the project.
    async fn send(&self, method: &str, path: &str, body: Value) -> rest::Answer {
        rest::json(self.api.address(), method, &format!("/v1/{}/{path}", self.api.parent()), body).await
    }

    async fn create(&self, id: &str, topic: &str, mut subscription: Value) -> rest::Answer {
        subscription["topic"] = topic.into();
        self.send("PUT", &format!("subscriptions/{id}"), subscription).await
    }

    async fn update(&self, id: &str, mask: &str, subscription: Value) -> rest::Answer {
        self.send("PATCH", &format!("subscriptions/{id}"), json!({"subscription": subscription, "updateMask": mask})).await
    }

    /// Creates a topic with a schema of the same ID.
    async fn typed_topic(&self, id: &str, kind: &str, definition: &str, encoding: &str) -> String {
        self.send("POST", &format!("schemas?schemaId={id}"), json!({"type": kind, "definition": definition})).await.success();
        let settings = json!({"schemaSettings": {"schema": self.api.schema(id), "encoding": encoding}});
        self.send("PUT", &format!("topics/{id}"), settings).await.success();
        self.api.topic(id)
    }

    /// Creates the topic `dead`, and returns a policy and the subscription that receives the dead letters.
    async fn dead_letters(&self) -> (Value, String) {
        let topic = self.api.create_topic("dead").await;
        (json!({"deadLetterTopic": topic, "maxDeliveryAttempts": 5}), self.api.create_subscription("dead", &topic).await)
    }

    async fn admin(&self, path: &str) -> rest::Answer {
        self.as_operator("GET", path, String::new()).await
    }

    async fn as_operator(&self, method: &str, path: &str, form: String) -> rest::Answer {
        let authorization = format!("Bearer {PASSWORD}");
        let mut headers = vec![("content-type", "application/x-www-form-urlencoded")];
        headers.extend(self.has_password.then_some(("authorization", authorization.as_str())));
        rest::send(self.fixture.admins[0].parse().unwrap(), method, path, &headers, form).await
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.fixture.nodes[0].spec.log).unwrap()
    }

    async fn diagnosis(&self, id: &str) -> Value {
        self.admin(&format!("/api/v1/subscriptions/{}/{id}/diagnosis", self.api.project)).await.json()
    }

    async fn wait_for_state(&self, id: &str, state: &str) {
        eventually(&format!("{id} is {state}"), SOON, async || {
            let found = rest::get(self.api.address(), &format!("/v1/{}", self.api.subscription(id))).await.success();
            let config = found.get("bigqueryConfig").unwrap_or(&found["cloudStorageConfig"]);
            config["state"] == state && found["state"] == if state == "ACTIVE" { "ACTIVE" } else { "RESOURCE_ERROR" }
        })
        .await;
    }

    async fn wait_until_drained(&self, id: &str) {
        eventually(&format!("{id} has no backlog"), SOON, async || self.diagnosis(id).await["backlog"]["messages"] == 0).await;
    }

    /// Waits until the text files under a prefix hold these texts, and no others.
    async fn wait_for_lines(&self, prefix: &str, expected: &[&str]) {
        eventually(&format!("{prefix} has {expected:?}"), SOON, async || {
            let text = String::from_utf8(files_in(&self.bucket().join(prefix)).concat()).unwrap();
            let mut lines: Vec<_> = text.lines().map(str::trim_end).collect();
            lines.sort_unstable();
            lines.dedup();
            lines == expected
        })
        .await;
    }
}

fn create_tables(database: &Postgres, statements: &str) {
    database.sql(&format!("SET ROLE landline; SET search_path = sales; {statements}"));
}

fn by_table_schema(table: &str) -> Value {
    json!({"table": format!("shop.sales.{table}"), "useTableSchema": true})
}

/// The contents of the complete files in a directory.
fn files_in(directory: &Path) -> Vec<Vec<u8>> {
    let entries = fs::read_dir(directory).into_iter().flatten().map(Result::unwrap);
    entries
        .filter(|entry| !entry.file_name().to_str().unwrap().starts_with('.'))
        .map(|entry| fs::read(entry.path()).unwrap())
        .collect()
}

/// A text export whose files are full with one message from [`filling`].
fn small_files(prefix: &str) -> Value {
    json!({"bucket": "archive", "filenamePrefix": prefix, "maxBytes": 1000})
}

fn filling(text: &str) -> PubsubMessage {
    message(format!("{text:1000}"))
}

async fn a_subscription_switches_between_delivery_types(backend: Backend) {
    let site = Site::start(backend, None).await;
    let (api, (topic, name)) = (&site.api, site.api.pair_with(|s| s.ack_deadline_seconds = 600).await);
    api.publish(&topic, [filling("backlog")]).await;
    let push = json!({"pushConfig": {"pushEndpoint": format!("http://{}/", site.fixture.admins[0])}});
    site.update("billing", "pushConfig", push.clone()).await.success();
    let updated = site.update("billing", "cloudStorageConfig", json!({"cloudStorageConfig": small_files("a/")})).await.success();
    let expected =
        json!({"bucket": "archive", "filenamePrefix": "a/", "maxBytes": "1000", "maxDuration": "300s", "state": "ACTIVE"});
    assert_eq!((&updated["cloudStorageConfig"], &updated["pushConfig"]), (&expected, &json!({})));
    site.wait_for_lines("a", &["backlog"]).await;
    site.wait_until_drained("billing").await;
    assert_eq!(
        site.send("POST", "subscriptions/billing:pull", json!({"maxMessages": 1})).await.error_status(),
        "FAILED_PRECONDITION"
    );

    // Other updates keep the export, and a nested path changes only its field.
    api.update_subscription(&name, &["labels"], |s| _ = s.labels.insert("a".into(), "b".into())).await.unwrap();
    let suffix = json!({"cloudStorageConfig": {"filenameSuffix": ".txt", "bucket": "ignored"}});
    site.update("billing", "cloudStorageConfig.filenameSuffix", suffix).await.success();
    let config = api.get_subscription(&name).await.unwrap().cloud_storage_config.unwrap();
    assert_eq!([config.bucket, config.filename_prefix, config.filename_suffix], ["archive", "a/", ".txt"]);

    // The open file's message is released.
    api.publish_texts(&topic, &["open"]).await;
    eventually("the message is in an open file", SOON, async || site.diagnosis("billing").await["backlog"]["in_flight"] == 1)
        .await;
    assert!(api.update_subscription(&name, &["cloud_storage_config"], |_| {}).await.unwrap().cloud_storage_config.is_none());
    assert_eq!(api.take(&name).await.text(), "open");

    site.update("billing", "cloudStorageConfig", json!({"cloudStorageConfig": small_files("b/")})).await.success();
    assert!(site.update("billing", "pushConfig", push).await.success().get("cloudStorageConfig").is_none());
}

async fn invalid_exports_are_rejected(backend: Backend) {
    let site = Site::start(backend, None).await;
    let topic = site.api.create_topic("orders").await;
    let with = |field: &str, value: Value| json!({"cloudStorageConfig": {"bucket": "archive", field: value}});
    let beside = |field: &str, value: Value| json!({"cloudStorageConfig": {"bucket": "archive"}, field: value});
    for (subscription, cause) in [
        (with("bucket", json!("other")), "does not map other"),
        (with("filenamePrefix", json!("../")), "filename_prefix"),
        (with("filenamePrefix", json!("/tmp/")), "filename_prefix"),
        (with("filenameSuffix", json!("/../../x")), "filename_suffix"),
        (with("filenameDatetimeFormat", json!("YYYY")), "filename_datetime_format"),
        (with("maxDuration", json!("59s")), "max_duration"),
        (with("maxDuration", json!("-60s")), "max_duration"),
        (with("maxBytes", json!(999)), "max_bytes"),
        (with("maxMessages", json!(-1)), "max_messages"),
        (with("avroConfig", json!({"useTopicSchema": true})), "the topic has no schema"),
        (beside("ackDeadlineSeconds", json!(10)), "max_duration"),
        (beside("enableExactlyOnceDelivery", json!(true)), "exactly_once"),
        (beside("pushConfig", json!({"pushEndpoint": "http://127.0.0.1:1/"})), "only one of"),
        (beside("bigqueryConfig", json!({"table": "p.d.t"})), "only one of"),
        (json!({"bigqueryConfig": {"table": "t"}}), "project.dataset.table"),
        (json!({"bigqueryConfig": {"table": "p.d.t"}}), "does not map p.d.t"),
        (json!({"bigqueryConfig": {"table": "p.d.t", "useTopicSchema": true, "useTableSchema": true}}), "cannot both"),
        (json!({"bigtableConfig": {"table": "t"}}), "bigtable_config"),
    ] {
        let answer = site.create("export", &topic, subscription.clone()).await;
        assert_eq!(answer.error_status(), "INVALID_ARGUMENT", "{subscription}");
        assert!(answer.json().to_string().contains(cause), "{subscription}: {}", answer.json());
    }
    let cloud_storage_config =
        Some(landline::api::proto::pubsub::CloudStorageConfig { bucket: "archive".into(), ..Default::default() });
    let request = |api: &Api| Subscription {
        name: api.subscription("export"),
        topic: topic.clone(),
        cloud_storage_config: cloud_storage_config.clone(),
        ..Default::default()
    };
    let unlisted = site.fixture.api().await;
    assert_eq!(unlisted.fails(request(&unlisted)).await, Code::InvalidArgument);
    fs::remove_dir(site.bucket()).unwrap();
    let failure = site.api.failure(request(&site.api)).await;
    assert_eq!(failure.code, Code::FailedPrecondition);
    assert!(!failure.message.contains(site.directory.path().to_str().unwrap()), "{failure:?}");
    fs::create_dir(site.bucket()).unwrap();
    assert_eq!(site.api.ok(request(&site.api)).await.ack_deadline_seconds, 300);
    assert_eq!(site.api.fails(api::pull(&site.api.subscription("export"), 1)).await, Code::FailedPrecondition);
    assert_eq!(fs::read_dir(site.bucket()).unwrap().count(), 0);
}

async fn an_update_raises_the_ack_deadline_unless_it_sets_one(backend: Backend) {
    let site = Site::start(backend, None).await;
    site.api.pair_with(|s| s.ack_deadline_seconds = 10).await;
    let export =
        |duration| json!({"cloudStorageConfig": {"bucket": "archive", "maxDuration": duration}, "ackDeadlineSeconds": 10});

    let explicit = site.update("billing", "cloudStorageConfig,ackDeadlineSeconds", export("300s")).await;
    assert_eq!(explicit.error_status(), "INVALID_ARGUMENT");

    for (duration, deadline) in [("300s", 300), ("400s", 400), ("60s", 400)] {
        assert_eq!(
            site.update("billing", "cloudStorageConfig", export(duration)).await.success()["ackDeadlineSeconds"],
            deadline
        );
    }
}

async fn the_mapping_is_reloaded(backend: Backend) {
    let site = Site::start(backend, None).await;
    let (topic, file) = (site.api.create_topic("orders").await, site.directory.path().join("exports.yaml"));
    site.create("export", &topic, json!({"cloudStorageConfig": small_files("a/")})).await.success();
    let original = fs::read(&file).unwrap();
    fs::write(&file, "buckets: [").unwrap();
    eventually("the file is rejected", SOON, async || site.log().contains("keeping the previous one")).await;
    let check =
        Command::new(binary()).args(["check-config", "--set", &format!("EXPORTS_FILE={}", file.display())]).output().unwrap();
    assert!(
        !check.status.success() && String::from_utf8_lossy(&check.stderr).contains(&format!("EXPORTS_FILE: {}:", file.display()))
    );
    site.api.publish(&topic, [filling("first")]).await;
    site.wait_for_lines("a", &["first"]).await;

    fs::write(&file, "buckets: {}").unwrap();
    let other = json!({"cloudStorageConfig": small_files("b/"), "filter": "attributes:none"});
    eventually("the bucket is unmapped", SOON, async || site.create("other", &topic, other.clone()).await.status == 400).await;
    site.api.publish(&topic, [filling("second")]).await;
    site.wait_for_state("export", "PERMISSION_DENIED").await;
    let mut nested: Value = serde_json::from_slice(&original).unwrap();
    nested["buckets"]["inner"] = json!({"url": format!("file://{}/inner", site.bucket().display()), "projects": ["other"]});
    fs::write(&file, nested.to_string()).unwrap();
    eventually("the overlap is reported", SOON, async || site.log().contains("lies inside the bucket")).await;
    site.wait_for_lines("a", &["first", "second"]).await;
    site.wait_for_state("export", "ACTIVE").await;
}

async fn a_backup_keeps_exports(backend: Backend) {
    let mut site = Site::start(backend, None).await;
    let topic = site.api.create_topic("orders").await;
    site.create("export", &topic, json!({"cloudStorageConfig": small_files("a/")})).await.success();
    fs::remove_dir(site.bucket()).unwrap();
    site.api.publish(&topic, [filling("saved")]).await;
    site.wait_for_state("export", "NOT_FOUND").await;
    site.fixture.nodes[0].terminate();
    site.fixture.nodes[0].wait(SOON).unwrap();
    let run = |arguments: &[&str]| {
        let broker = format!("--set=BROKER_URL=embedded:{}", site.fixture.data().display());
        let output = Command::new(binary()).args(arguments).arg(broker).current_dir(site.directory.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run(&["backup", "--out=archive"]);
    fs::remove_dir_all(site.fixture.data()).unwrap();
    run(&["restore", "archive"]);
    fs::create_dir(site.bucket()).unwrap();
    site.fixture.nodes[0].restart();
    site.wait_for_lines("a", &["saved"]).await;
}

async fn the_console_shows_and_edits_exports(backend: Backend) {
    let site = Site::start_protected(backend, json!({})).await;
    let (api, path) = (&site.api, format!("/subscriptions/{}/export", site.api.project));
    api.create_topic("orders").await;
    let submit = async |path: &str, form: &[(&str, &str)]| {
        let answer =
            site.as_operator("POST", path, form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish()).await;
        (answer.status, String::from_utf8_lossy(&answer.body).into_owned())
    };
    let page = async |path: &str| String::from_utf8_lossy(&site.admin(path).await.body).into_owned();
    let config = async || api.get_subscription(&api.subscription("export")).await.unwrap().cloud_storage_config;
    let form =
        [("project", api.project.as_str()), ("id", "export"), ("topic", "orders"), ("bucket", "archive"), ("max_bytes", "2000")];
    assert_eq!(submit("/subscriptions/new", &form).await.0, 200);
    eventually("the list names the export", SOON, async || page("/subscriptions").await.contains("<td>Cloud Storage</td>")).await;
    eventually("the worker is a consumer", SOON, async || page(&path).await.contains("Export worker")).await;
    assert_eq!(site.diagnosis("export").await["consumers"][0]["kind"], "export");

    let edit = format!("{path}/edit");
    assert!(page(&edit).await.contains(r#"name="bucket" value="archive""#));
    assert_eq!(submit(&edit, &[("filename_prefix", "a/"), ("file_format", "Avro")]).await.0, 200);
    let edited = config().await.unwrap();
    assert_eq!((edited.filename_prefix.as_str(), edited.max_bytes, edited.output_format.is_some()), ("a/", 2000, true));
    for (field, value, cause) in [("table", "p.d.t", "has no dataset p.d"), ("max_duration", "11m", "between 1m and 10m")] {
        let (status, text) = submit(&edit, &[(field, value)]).await;
        assert!(status == 400 && text.contains(cause), "{field}: {status} {text}");
    }
    assert_eq!(config().await, Some(edited));
    assert_eq!(submit(&edit, &[("bucket", "")]).await.0, 200);
    assert_eq!(config().await, None);
}
