//! Clients leave a node that has lost its broker, although their load balancer leaves their connections open.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::sleep,
};

use crate::{
    crash::installation::relay::Relay,
    fixture::{
        Backend, Fixture, Stream,
        api::{channel, publish_request, unary},
        eventually, message,
        node::Node,
        ports, postgres,
        stream::first,
        wait::SOON,
    },
    for_two_nodes, tests_on,
};

for_two_nodes!(
    #[before_commit(TwoNodes)]
    #[in_checks(PostgresTwoNodes)]
    clients_move_to_the_node_that_has_the_broker
);

tests_on! {
    #[before_commit()]
    #[in_checks(RedisCluster)]
    [redis_cluster RedisCluster]
    clients_leave_a_node_without_a_shard_only_if_another_has_it
}

/// Longer than a node keeps its connections without its broker.
const LONG_OUTAGE: Duration = Duration::from_secs(40);
const REST_PUBLISH: &str = r#"{"messages": [{"data": "bQ=="}]}"#;

/// Passes each new connection to the current node, as a Kubernetes Service does.
async fn start_service(node: watch::Receiver<SocketAddr>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let node = *node.borrow();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(node).await?).await });
        }
    });
    address
}

/// Restarts the first node with a link to the broker that can be cut.
async fn insert_link(fixture: &mut Fixture) -> Relay {
    let redis = fixture.redis.as_ref().map(|redis| redis.address());
    let broker = redis.unwrap_or_else(|| fixture.postgres.as_ref().unwrap().address());
    let link = Relay::start(Ipv4Addr::LOCALHOST, broker, None).await;

    let url = if redis.is_some() { format!("redis://{}", link.address) } else { postgres::url_of([link.address]) };
    let node = &mut fixture.nodes[0];
    node.spec.env.push(("CONNECTORS_GCP_BROKER_URL".into(), url));
    node.terminate();
    node.wait(SOON).unwrap();
    tokio::task::block_in_place(|| node.restart());
    link
}

async fn clients_move_to_the_node_that_has_the_broker(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("MAX_CONNECTION_AGE_SECONDS", "0")]).await;
    let link = insert_link(&mut fixture).await;
    let api = fixture.api().await;
    let pair = api.pair().await;

    assert_clients_move([&fixture.nodes[0], &fixture.nodes[1]], pair, async || link.cut()).await;
}

async fn clients_leave_a_node_without_a_shard_only_if_another_has_it(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("MAX_CONNECTION_AGE_SECONDS", "0")]).await;
    let api = fixture.api().await;
    let cluster = fixture.cluster.as_ref().unwrap();

    let mut ids = (0..).map(|number| format!("orders-{number}"));
    let (shard, topic, subscription) = loop {
        let id = ids.next().unwrap();
        let topic = api.create_topic(&id).await;
        let subscription = api.create_subscription(&id, &topic).await;
        let shard = cluster.nodes.iter().find(|shard| !shard.keys(&format!("gcp.sub.*/{id}:*")).is_empty()).unwrap();
        if shard.keys("gcp.catalog.*").is_empty() {
            break (shard, topic, subscription);
        }
    };

    // Each node has a user of its own, so that the shard can lock it out.
    let nodes = ["first", "second"].map(|user| {
        for server in &cluster.nodes {
            server.command(&["ACL", "SETUSER", user, "on", ">secret", "~*", "&*", "+@all"]).unwrap();
        }
        let mut spec = fixture.nodes[0].spec.clone();
        spec.log.set_file_name(user);
        spec.env.push(("CONNECTORS_GCP_BROKER_URL".into(), cluster.url().replace("://", &format!("://{user}:secret@"))));
        spec.env.push(("CONNECTORS_GCP_PORT".into(), ports::reserve().to_string()));
        Node::start(spec).unwrap()
    });
    drop(fixture.nodes);

    let url = format!("http://{}/v1/{topic}:publish", nodes[0].address);
    let fail_for_both_and_then_for_the_first = async || {
        for user in ["first", "second"] {
            shard.command(&["ACL", "SETUSER", user, "off"]).unwrap();
            shard.command(&["CLIENT", "KILL", "USER", user]).unwrap();
        }

        let rest = reqwest::Client::new();
        for _ in 0..LONG_OUTAGE.as_secs() {
            let response = rest.post(&url).body(REST_PUBLISH).send().await.unwrap();
            assert_eq!(response.status(), 503);
            assert_eq!(response.headers().get("connection"), None);
            response.bytes().await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }

        shard.command(&["ACL", "SETUSER", "second", "on"]).unwrap();
    };
    assert_clients_move(nodes.each_ref(), (topic, subscription), fail_for_both_and_then_for_the_first).await;
}

/// The first node is cut off for as long as the result of `cut` lives.
async fn assert_clients_move<G>(nodes: [&Node; 2], (topic, subscription): (String, String), cut: impl AsyncFnOnce() -> G) {
    let (ready_node, changes) = watch::channel(nodes[0].address);
    let service = start_service(changes).await;
    let (subscriber, publisher, rest) = (channel(service), channel(service), reqwest::Client::new());
    let receives = async || match Stream::open(subscriber.clone(), first(&subscription)).await {
        Ok(mut stream) => matches!(stream.response(SOON).await, Ok(Some(_))),
        Err(_) => false,
    };
    let publishes = async || unary(publisher.clone(), publish_request(&topic, [message("m")]), None).await.is_ok();
    let publishes_over_rest = async || {
        let response = rest.post(format!("http://{service}/v1/{topic}:publish")).body(REST_PUBLISH).send().await.unwrap();
        let is_success = response.status().is_success();
        // The pool keeps the connection only once the body is read.
        response.bytes().await.unwrap();
        is_success
    };
    assert!(publishes().await && publishes_over_rest().await && receives().await);

    // Two heartbeats, so that the node knows of the other.
    sleep(Duration::from_secs(4)).await;
    let _cut = cut().await;
    ready_node.send_replace(nodes[1].address);

    eventually("a publish over gRPC", SOON, publishes).await;
    eventually("a publish over REST", SOON, publishes_over_rest).await;
    eventually("a delivery", SOON, receives).await;
}
