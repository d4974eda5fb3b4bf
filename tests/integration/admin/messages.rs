//! `tail` and `peek`.

use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStderr, ChildStdout},
};

use super::*;
use crate::{
    fixture::{message, message::Build},
    for_one_backend,
};

for_each_broker!(
    #[before_commit(Embedded)]
    tail_shows_messages_that_are_acknowledged_immediately,
    peek_searches_the_backlog_and_consumes_nothing,
    peek_shows_which_messages_wait_for_their_ordering_key,
);
for_one_backend!(
    tail_counts_the_messages_that_it_skips,
    tail_ends_when_the_password_changes,
    messages_cannot_control_the_terminal
);

pub(super) struct Tail {
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
    stderr: Lines<BufReader<ChildStderr>>,
}

impl Tail {
    pub async fn message(&mut self) -> Value {
        serde_json::from_str(&within(SOON, "a message", self.stdout.next_line()).await.unwrap().unwrap()).unwrap()
    }

    async fn notice(&mut self) -> String {
        within(SOON, "a notice", self.stderr.next_line()).await.unwrap().unwrap()
    }

    async fn exit_code(&mut self) -> i32 {
        within(SOON, "the exit", self.child.wait()).await.unwrap().code().unwrap()
    }
}

impl Site {
    pub(super) async fn tail(&self, arguments: &[&str]) -> Tail {
        let mut child = self.command(&["tail", "--json"]).args(arguments).spawn().unwrap();
        let (stdout, stderr) = (BufReader::new(child.stdout.take().unwrap()), BufReader::new(child.stderr.take().unwrap()));
        let mut tail = Tail { child, stdout: stdout.lines(), stderr: stderr.lines() };
        assert_mentions(&tail.notice().await, &["Waiting for new messages"]);
        tail
    }
}

async fn tail_shows_messages_that_are_acknowledged_immediately(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair_with(|s| s.filter = "NOT attributes:skip".into()).await;
    let mut tail = site.tail(&[&subscription]).await;
    let mut selective = site.tail(&[&topic, "--contains", "excluded 7", "-n", "1"]).await;
    let apis = [&site.api, &site.fixture.api_of_node(0, &site.api).await];
    let mut consumed = Vec::new();
    for n in 0..10 {
        apis[n % 2].publish(&topic, [message(format!("excluded {n}")).attribute("skip", ""), message(format!("m{n}"))]).await;
        consumed.push(site.api.take(&subscription).await);
    }
    if let Some(postgres) = &site.fixture.postgres {
        postgres.connect("landline").await.batch_execute(&format!("SELECT landline.publish('{topic}', 'sql')")).await.unwrap();
        consumed.push(site.api.take(&subscription).await);
    }
    while !consumed.is_empty() {
        let shown = tail.message().await;
        let index = consumed.iter().position(|received| shown["message_id"] == received.id() && shown["text"] == received.text());
        consumed.remove(index.unwrap_or_else(|| panic!("unexpected: {shown}")));
    }
    assert_eq!(selective.message().await["text"], "excluded 7");
    assert_eq!(selective.exit_code().await, 0);

    site.api.publish_texts(&topic, &["unread"]).await;
    assert_eq!(tail.message().await["text"], "unread");
    assert_eq!(column(&site.get(&subscription, "messages").await["messages"], "state"), ["available"]);
    site.api.delete_subscription(&subscription).await;
    assert_mentions(&tail.notice().await, &["not found"]);
    assert_eq!(tail.exit_code().await, 1);
}

async fn tail_counts_the_messages_that_it_skips(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair().await;
    let mut tail = site.tail(&[&subscription]).await;

    // The first message fills the buffer, but a poll can empty it before the others are copied.
    for _ in 0..10 {
        site.api.publish(&topic, [message(vec![0xff; 2 << 20]), message("a"), message("b")]).await;
        assert_eq!(tail.message().await["size"], 2 << 20);
        site.api.publish_texts(&topic, &["next"]).await;

        let mut skipped = 2;
        while tail.message().await["text"] != "next" {
            skipped -= 1;
        }
        if skipped > 0 {
            return assert_mentions(&tail.notice().await, &[&format!("Skipped {skipped} message")]);
        }
    }
    panic!("no message was skipped");
}

async fn tail_ends_when_the_password_changes(backend: Backend) {
    let site = Site::start(backend).await;
    let mut tail = site.tail(&[&site.api.pair().await.1]).await;
    fs::write(&site.password, "a different password").unwrap();
    assert_mentions(&tail.notice().await, &["password has changed"]);
}

async fn peek_searches_the_backlog_and_consumes_nothing(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair_with(|s| s.ack_deadline_seconds = 600).await;
    let mut ids = Vec::new();
    for from in [0, 600] {
        let numbered = |n: usize| message(format!("<{n}>")).attribute("rest", &(n % 500).to_string()).key(&format!("k{from}"));
        ids.extend(site.api.publish(&topic, (from..from + 600).map(numbered)).await);
    }
    site.api.pull(&subscription, 1).await;
    let peek = async |options: &[&str]| site.json(0, &[&["peek", subscription.as_str()], options].concat()).await;
    assert_eq!(column(&peek(&["-n", "5000"]).await, "message_id"), ids);
    assert_eq!(column(&peek(&["--contains", "<1150>"]).await, "text"), ["<1150>"]);
    assert_eq!(column(&peek(&["--filter", r#"attributes.rest = "7""#, "--ordering-key", "k0"]).await, "text"), ["<7>", "<507>"]);
    assert_eq!(column(&peek(&["--message-id", &ids[3], "--message-id", &ids[1199]]).await, "text"), ["<3>", "<1199>"]);
    assert_eq!(column(&peek(&["-n", "2"]).await, "state"), ["in_flight", "available"]);
    let first = site.get(&subscription, "messages?ordering_key=k600&limit=2").await;
    let second = site.get(&subscription, &format!("messages?ordering_key=k600&limit=1&from={}", first["next"])).await;
    assert_eq!(column(&second["messages"], "text"), ["<602>"]);
}

async fn messages_cannot_control_the_terminal(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair().await;
    let text = "größe\x1b[2J\u{9b}\r\n\u{202e}";
    site.api.publish(&topic, [message(text).attribute(text, text).key(text), message([0xff, 0])]).await;
    let printed = site.run(&["peek", &subscription]).await.stdout;
    assert_mentions(&printed, &[r"data: größe\u001b[2J", "data (base64): /wA="]);
    assert!(!printed.contains(['\x1b', '\u{9b}', '\r', '\u{202e}']) && printed.lines().count() == 5, "{printed:?}");
    assert_eq!(site.json(0, &["peek", &subscription]).await[0]["text"], text);
}

async fn peek_shows_which_messages_wait_for_their_ordering_key(backend: Backend) {
    const WAITING: &str = "waiting_for_ordering_key";
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair_with(|s| (s.ack_deadline_seconds, s.enable_message_ordering) = (600, true)).await;
    site.api.publish(&topic, ["a", "b"].map(|text| message(text).key("k"))).await;
    let first = site.api.pull(&subscription, 1).await;
    for key in ["k", "other"] {
        site.api.publish(&topic, [message("later").key(key)]).await;
    }
    let peek = async || site.json(0, &["peek", &subscription]).await;
    assert_eq!(column(&peek().await, "state"), ["in_flight", WAITING, WAITING, "available"]);
    site.api.nack(&subscription, &first).await;
    assert_eq!(column(&peek().await, "state"), ["available", WAITING, WAITING, "available"]);
}
