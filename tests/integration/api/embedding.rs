//! Nodes that run inside the test's own process.

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
};

use landline::{
    Node, StartError,
    api::proto::pubsub::{GetTopicRequest, Topic, publisher_client::PublisherClient},
    app,
};
use tonic::{Code, transport::Channel};

use crate::fixture::ports;

const TOPIC: &str = "projects/shop/topics/orders";

/// A drain that waited for its time limit would fail the test.
async fn start(data: &Path, more: &[&str]) -> Result<Node, StartError> {
    let broker = format!("BROKER_URL=embedded:{}", data.display());
    let usual = ["PORT=0", "BIND=127.0.0.1", "ADMIN_ADDRESS=127.0.0.1:0", "WORKERS=1", "DRAIN_SECONDS=600", &broker];
    Node::start([&usual[..], more].concat()).await
}

async fn connect(node: &Node) -> PublisherClient<Channel> {
    PublisherClient::connect(format!("http://{}", node.address)).await.unwrap()
}

async fn create_topic(client: &mut PublisherClient<Channel>) {
    client.create_topic(Topic { name: TOPIC.into(), ..Default::default() }).await.unwrap();
}

async fn get_topic(client: &mut PublisherClient<Channel>) -> Code {
    client.get_topic(GetTopicRequest { topic: TOPIC.into() }).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

async fn admin_status(address: SocketAddr, path: &str) -> u16 {
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    http.get(format!("http://{address}{path}")).send().await.unwrap().status().as_u16()
}

#[tokio::test]
async fn two_nodes_have_their_own_ports_settings_data_and_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let first = start(&directory.path().join("first"), &["ADMIN_REQUIRE_CREDENTIALS=true"]).await.unwrap();
    let second = start(&directory.path().join("second"), &[]).await.unwrap();
    let mut first_client = connect(&first).await;
    let mut second_client = connect(&second).await;

    create_topic(&mut first_client).await;
    assert_eq!(get_topic(&mut second_client).await, Code::NotFound);
    assert_eq!(admin_status(first.admin_address.unwrap(), "/api/v1/access?principal=allUsers").await, 401);
    assert_ne!(admin_status(second.admin_address.unwrap(), "/api/v1/access?principal=allUsers").await, 401);

    first.shutdown().await.unwrap();
    assert_ne!(get_topic(&mut first_client).await, Code::Ok);
    assert_eq!(admin_status(second.admin_address.unwrap(), "/readyz").await, 200);
    create_topic(&mut second_client).await;
    second.shutdown().await.unwrap();
}

/// The client runs on the thread that drops the node, so it cannot take part in a drain.
#[tokio::test]
async fn a_dropped_node_keeps_its_data_and_frees_its_ports_and_directory() {
    let directory = tempfile::tempdir().unwrap();
    let port = format!("PORT={}", ports::reserve());
    let admin = format!("ADMIN_ADDRESS=127.0.0.1:{}", ports::reserve());

    let node = start(directory.path(), &[&port, &admin, "DRAIN_DELAY_SECONDS=600"]).await.unwrap();
    let mut client = connect(&node).await;
    create_topic(&mut client).await;
    drop(node);

    let node = start(directory.path(), &[&port, &admin]).await.unwrap();
    assert_eq!(get_topic(&mut connect(&node).await).await, Code::Ok);
}

#[tokio::test]
async fn a_failed_start_names_its_cause_and_holds_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let port = format!("PORT={}", ports::reserve());

    let error = start(&data, &["PORT=x", "WORKRS=1"]).await.unwrap_err();
    assert!(matches!(&error, StartError::Settings(wrong) if wrong.len() == 2), "{error}");

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let error = start(&data, &[&port, &format!("ADMIN_ADDRESS={}", taken.local_addr().unwrap())]).await.unwrap_err();
    assert!(matches!(error, StartError::Failed(app::Error::Listen(..))), "{error}");

    // This fails after the broker has been opened.
    let preload = directory.path().join("preload.yaml");
    std::fs::write(&preload, "tropics: []").unwrap();
    let error = start(&data, &[&port, &format!("PRELOAD_FILE={}", preload.display())]).await.unwrap_err();
    assert!(error.to_string().contains("PRELOAD_FILE"), "{error}");

    let node = start(&data, &[&port]).await.unwrap();
    let error = start(&data, &[]).await.unwrap_err();
    assert!(matches!(error, StartError::Failed(app::Error::Broker(_))), "{error}");
    create_topic(&mut connect(&node).await).await;
}

#[tokio::test]
async fn a_node_starts_and_stops_while_its_broker_is_unreachable() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), &[&format!("BROKER_URL=redis://127.0.0.1:{}", ports::reserve())]).await.unwrap();

    assert_eq!(get_topic(&mut connect(&node).await).await, Code::Unavailable);
    assert_eq!(admin_status(node.admin_address.unwrap(), "/readyz").await, 503);
    node.shutdown().await.unwrap();
}
