//! A corrupt data directory as an operator meets it: the log, the metric, `landline verify` and `landline repair`.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    process::Command,
};

use crate::fixture::{Api, Backend, Fixture, message::texts, node::binary, ports, wait::SOON};

const MESSAGES: [&str; 4] = ["message-0", "message-1", "message-2", "message-3"];
const SEGMENT: &str = "0000000001.log";

/// A node with four messages in one subscription, published in two requests.
struct Store {
    fixture: Fixture,
    api: Api,
    admin: String,
    topic: String,
    subscription: String,
}

impl Store {
    async fn new() -> Self {
        let admin = format!("127.0.0.1:{}", ports::reserve());
        let fixture = Fixture::start_with(Backend::Embedded, &[("ADMIN_ADDRESS", &admin)]).await;
        let api = fixture.api().await;
        let (topic, subscription) = api.pair().await;
        for batch in MESSAGES.chunks(2) {
            api.publish_texts(&topic, batch).await;
        }
        Self { fixture, api, admin, topic, subscription }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.fixture.data().join(name)
    }

    fn file(&self, name: &str) -> File {
        File::options().write(true).open(self.path(name)).unwrap()
    }

    fn offset_of(&self, text: &str) -> u64 {
        fs::read(self.path(SEGMENT)).unwrap().windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap() as u64
    }

    fn stop(&mut self) {
        self.fixture.nodes[0].terminate();
        assert!(self.fixture.nodes[0].wait(SOON).unwrap().success());
    }

    #[track_caller]
    fn run(&self, arguments: &[&str], code: i32, expected: &str) {
        let mut command = Command::new(binary());
        command.args(arguments).env("CONNECTORS_GCP_BROKER_URL", format!("embedded:{}", self.fixture.data().display()));
        let output = command
            .env("CONNECTORS_GCP_PORT", ports::reserve().to_string())
            .env("CONNECTORS_GCP_ADMIN_ADDRESS", &self.admin)
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(expected), "{}: {text}", output.status);
    }

    async fn restart_and_expect(&mut self, messages: &[&str], corrupt_records: u32) {
        self.fixture.crash_and_restart();
        let api = self.fixture.api_of_node(0, &self.api).await;
        let received = api.pull(&self.subscription, messages.len()).await;
        assert_eq!(texts(&received), messages);
        api.ack(&self.subscription, &received).await;
        api.assert_drained(&self.topic, &self.subscription).await;
        let metrics = reqwest::get(format!("http://{}/metrics", self.admin)).await.unwrap().text().await.unwrap();
        assert!(metrics.contains(&format!("\nlandline_broker_corrupt_records_total {corrupt_records}\n")), "{metrics}");
        let log = self.fixture.nodes[0].log_tail();
        assert_eq!(log.lines().any(|line| line.contains("ERROR") && line.contains("is corrupt")), corrupt_records > 0, "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_message_is_reported_and_blocks_no_other() {
    let mut store = Store::new().await;
    store.run(&["verify"], 1, "in use by process");
    store.fixture.nodes[0].kill();
    store.run(&["verify"], 0, "Messages checked: 4");
    store.file(SEGMENT).write_all_at(b"garbage", store.offset_of("message-2")).unwrap();
    store.run(&["verify"], 2, "3 intact, 1 corrupt");
    store.restart_and_expect(&["message-0", "message-1", "message-3"], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_restores_the_id_and_publish_time_of_a_message() {
    let mut store = Store::new().await;
    store.stop();
    store.file(SEGMENT).write_all_at(&[0; 24], store.offset_of("message-1") + "message-1".len() as u64).unwrap();
    store.run(&["repair", "--yes"], 0, "4 intact, 0 corrupt");
    store.restart_and_expect(&MESSAGES, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_segment_prevents_the_start_until_it_is_repaired() {
    let mut store = Store::new().await;
    store.fixture.nodes[0].kill();
    store.file(SEGMENT).set_len(store.offset_of("message-3")).unwrap();
    let truncated = fs::read(store.path(SEGMENT)).unwrap();
    store.run(&["serve"], 1, "`landline repair`");
    store.run(&["repair"], 2, "truncated");
    store.run(&["repair", "--yes", "--quarantine", store.path("lock").to_str().unwrap()], 1, "Nothing was changed");
    assert!(fs::read(store.path(SEGMENT)).unwrap() == truncated);
    store.run(&["repair", "--yes"], 0, "3 unacknowledged");
    assert!(fs::read(store.path("quarantine/1").join(SEGMENT)).unwrap() == truncated);
    store.run(&["verify"], 0, "No corruption");
    store.restart_and_expect(&MESSAGES[..3], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ack_id_of_a_lost_message_does_not_ack_a_new_one() {
    let mut store = Store::new().await;
    let received = store.api.pull(&store.subscription, 4).await;
    store.fixture.nodes[0].kill();
    store.file(SEGMENT).set_len(store.offset_of("message-1")).unwrap();
    store.run(&["repair", "--yes"], 0, "1 unacknowledged");
    store.fixture.crash_and_restart();
    let api = store.fixture.api_of_node(0, &store.api).await;
    api.publish_texts(&store.topic, &["new"]).await;
    api.ack(&store.subscription, &received).await;
    store.restart_and_expect(&["new"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_checkpoint_is_restored_from_its_copy() {
    let mut store = Store::new().await;
    store.stop();
    store.file("checkpoint").write_all_at(b"garbage", 40).unwrap();
    store.run(&["verify"], 2, "recoverable");
    store.restart_and_expect(&MESSAGES, 1).await;
    store.fixture.nodes[0].kill();
    store.run(&["verify"], 0, "No corruption");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_valid_checkpoint_a_repair_replays_the_log() {
    let mut store = Store::new().await;
    store.stop();
    for name in ["checkpoint", "checkpoint.copy"] {
        store.file(name).set_len(20).unwrap();
    }
    store.run(&["serve"], 1, "`landline repair`");
    store.run(&["repair", "--yes"], 0, "4 unacknowledged");
    store.restart_and_expect(&MESSAGES, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_outside_the_log_do_not_prevent_the_start_after_a_repair() {
    let mut store = Store::new().await;
    store.stop();
    for (name, email) in [("first.key", "first@example.com"), ("second.key", "second@example.com")] {
        store.run(&["keys", "create", "--email", email, "--out", store.path(name).to_str().unwrap()], 0, email);
    }
    let second = fs::read_to_string(store.path("keys.json")).unwrap().find("second@").unwrap();
    store.file("keys.json").write_all_at(b"\xff\0", second as u64).unwrap();
    for name in ["node_id", "lock", "watermark", "reserve.0", "reserve.checkpoint", "checkpoint.new"] {
        fs::write(store.path(name), b"\xff\0garbage").unwrap();
    }
    store.run(&["verify"], 2, "corrupt public keys (1 intact)");
    store.run(&["repair", "--yes"], 0, "4 unacknowledged");
    assert!(store.path("quarantine/1/keys.json").exists());
    store.run(&["keys", "list"], 0, "first@example.com");
    store.run(&["verify"], 0, "No corruption");
    store.restart_and_expect(&MESSAGES, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_rejects_a_later_format_and_a_wrong_directory() {
    let mut store = Store::new().await;
    store.stop();
    fs::write(store.path("keys.json"), r#"{"format": 3, "keys": []}"#).unwrap();
    store.run(&["repair", "--yes"], 1, "unsupported version");
    fs::remove_file(store.path("keys.json")).unwrap();
    store.file(SEGMENT).write_all_at(b"\x63\0\0\0another layout", 8).unwrap();
    store.run(&["serve"], 1, "unsupported version");
    store.run(&["repair", "--yes"], 1, "unsupported version");
    store.run(&["repair", "--yes", store.path("typo").to_str().unwrap()], 1, "No such file");
    store.run(&["verify", store.fixture.folder.path().to_str().unwrap()], 1, "no data of the embedded broker");
    store.run(&["verify", "--set", "BROKER_URL=memory:"], 1, "only the embedded broker");
    assert!(!store.path("quarantine").exists() && !store.path("typo").exists());
}
