//! The way to an endpoint: trust, proxies, reused connections and `Retry-After`.

use std::{fs, sync::Arc};

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::fixture::{certificates::Authority, eventually, wait::assert_not_before};

// The pause is in the memory of the node that pushes.
tests_on! {
    #[before_commit(Embedded, Postgres)]
    [embedded Embedded, redis Redis, redis_cluster RedisCluster, postgres Postgres]
    retry_after_pauses_an_endpoint_although_another_request_succeeds
}
for_one_backend!(
    a_new_endpoint_does_not_inherit_retry_after,
    a_connection_is_reused_after_a_late_body_and_an_endless_body_is_no_failure,
    a_renewed_ca_file_applies_to_the_next_connection,
    a_proxy_forwards_http_and_tunnels_https_except_to_listed_hosts,
    a_denied_endpoint_does_not_reach_the_proxy,
);

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

fn throttled(seconds: u32) -> String {
    OK.replace("200 OK", &format!("429 Too Many Requests\r\nRetry-After: {seconds}"))
}

/// An endpoint or a proxy whose part the test plays.
struct Peer(TcpListener);

impl Peer {
    async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    /// `start` is what precedes the port.
    fn url(&self, start: &str) -> String {
        format!("{start}:{}/", self.0.local_addr().unwrap().port())
    }

    async fn accept(&self) -> TcpStream {
        within(SOON, "a connection", self.0.accept()).await.unwrap().0
    }
}

/// Reads a request and responds. Returns the request, or `None` if the node has closed the connection.
async fn exchange(socket: &mut (impl AsyncRead + AsyncWrite + Unpin), response: &str) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(within(SOON, "a request", socket.read_u8()).await.ok()?.into());
    }

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    socket.read_exact(&mut body).await.ok()?;

    socket.write_all(response.as_bytes()).await.ok()?;
    Some(head + &String::from_utf8(body).unwrap())
}

fn acceptor(authority: &Authority) -> TlsAcceptor {
    let directory = tempfile::tempdir().unwrap();
    let files = authority.issue(directory.path(), "endpoint");
    let chain = vec![CertificateDer::from_pem_file(files.certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(files.key).unwrap();
    Arc::new(rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap()).into()
}

/// Creates a push subscription in a project of its own, and publishes one message.
async fn push_one(fixture: &Fixture, endpoint: &str) -> (Api, String, String) {
    let api = fixture.api().await;
    let (topic, subscription) = pushing(&api, endpoint, |s| s.ack_deadline_seconds = 600).await;
    api.publish_texts(&topic, &["first"]).await;
    (api, topic, subscription)
}

async fn logs(fixture: &Fixture, text: &str) {
    eventually(text, SOON, async || fixture.nodes.iter().any(|node| node.log_tail().contains(text))).await;
}

async fn retry_after_pauses_an_endpoint_although_another_request_succeeds(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let endpoint = Peer::start().await;
    let (api, topic, _) = push_one(&fixture, &endpoint.url("http://127.0.0.1")).await;
    let mut first = endpoint.accept().await;
    api.publish_texts(&topic, &["second"]).await;
    let mut second = endpoint.accept().await;

    let throttled_at = Instant::now();
    let rejected = exchange(&mut first, &throttled(2)).await.unwrap();
    logs(&fixture, "Retry-After").await;
    exchange(&mut second, OK).await.unwrap();

    assert_eq!(exchange(&mut endpoint.accept().await, OK).await.unwrap(), rejected);
    assert_not_before(throttled_at, 2.0, "the second attempt");
}

async fn a_new_endpoint_does_not_inherit_retry_after(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let endpoint = Peer::start().await;
    let (api, _, subscription) = push_one(&fixture, &endpoint.url("http://127.0.0.1")).await;
    exchange(&mut endpoint.accept().await, &throttled(86_400)).await.unwrap();
    logs(&fixture, "Retry-After pauses pushes for 600s").await;

    let sink = Sink::start().await;
    let push_config = Some(PushConfig { push_endpoint: sink.url("/"), ..Default::default() });
    api.call(ModifyPushConfigRequest { subscription, push_config }).await.unwrap();
    assert_eq!(sink.next().await.text(), "first");
}

async fn a_connection_is_reused_after_a_late_body_and_an_endless_body_is_no_failure(backend: Backend) {
    const COUNT: usize = 20;
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let endpoint = Peer::start().await;
    let (topic, _) = pushing(&api, &endpoint.url("http://127.0.0.1"), |s| s.enable_message_ordering = true).await;
    api.publish(&topic, (0..COUNT).map(|number| message(number.to_string()).key("k"))).await;

    let mut connections = 0;
    let mut received = 0;
    while received < COUNT {
        let mut socket = endpoint.accept().await;
        connections += 1;
        while received < COUNT
            && let Some(request) = exchange(&mut socket, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n").await
        {
            assert_eq!(Pushed::text_of(request.lines().last().unwrap().as_bytes()), received.to_string());
            received += 1;

            // The first body never arrives.
            if received > 1 {
                tokio::time::sleep(Duration::from_millis(20)).await;
                let _ = socket.write_all(b"OK").await;
            }
        }
    }
    assert!(connections < COUNT / 2, "{connections} connections");
}

async fn a_renewed_ca_file_applies_to_the_next_connection(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = [Authority::new(), Authority::new()];
    let ca_file = old.write(directory.path(), "ca");
    let fixture = Fixture::start_with(backend, &[("PUSH_CA_FILE", ca_file.to_str().unwrap())]).await;
    let endpoint = Peer::start().await;
    let is_trusted = async |server: &TlsAcceptor| match server.accept(endpoint.accept().await).await {
        Ok(mut socket) => exchange(&mut socket, OK).await.is_some(),
        Err(_) => false,
    };

    let old_server = acceptor(&old);
    let (api, topic, _) = push_one(&fixture, &endpoint.url("https://127.0.0.1")).await;
    assert!(is_trusted(&old_server).await);

    fs::write(&ca_file, new.pem()).unwrap();
    api.publish_texts(&topic, &["second"]).await;
    assert!(!is_trusted(&old_server).await);
    assert!(is_trusted(&acceptor(&new)).await);
}

async fn a_proxy_forwards_http_and_tunnels_https_except_to_listed_hosts(backend: Backend) {
    const CREDENTIALS: &str = "Basic bWU6cEBzcw==";
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca_file = authority.write(directory.path(), "ca");
    let proxy = Peer::start().await;
    let endpoint = Peer::start().await;
    let proxy_url = proxy.url("http://me:p%40ss@127.0.0.1");
    let settings = [("PUSH_PROXY", &*proxy_url), ("PUSH_NO_PROXY", "127.0.0.0/8"), ("PUSH_CA_FILE", ca_file.to_str().unwrap())];
    let fixture = Fixture::start_with(backend, &settings).await;

    let url = endpoint.url("http://localhost");
    push_one(&fixture, &url).await;
    let forwarded = exchange(&mut proxy.accept().await, OK).await.unwrap();
    assert!(forwarded.starts_with(&format!("POST {url} ")) && forwarded.contains(CREDENTIALS), "{forwarded}");

    push_one(&fixture, &endpoint.url("https://localhost")).await;
    exchange(&mut proxy.accept().await, "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await.unwrap();
    logs(&fixture, "PUSH_PROXY: tunnel error: proxy authorization required").await;
    let mut tunnel = proxy.accept().await;
    let connect = exchange(&mut tunnel, "HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    assert!(connect.starts_with("CONNECT localhost:") && connect.contains(CREDENTIALS), "{connect}");
    let tunneled = exchange(&mut acceptor(&authority).accept(tunnel).await.unwrap(), OK).await.unwrap();

    push_one(&fixture, &endpoint.url("http://127.0.0.1")).await;
    let direct = exchange(&mut endpoint.accept().await, OK).await.unwrap();
    for request in [tunneled, direct] {
        assert!(request.starts_with("POST / ") && !request.contains(CREDENTIALS), "{request}");
    }
}

async fn a_denied_endpoint_does_not_reach_the_proxy(backend: Backend) {
    let proxy = Sink::start().await;
    let endpoint = Peer::start().await;
    let fixture = Fixture::start_with(backend, &[("PUSH_PROXY", &proxy.url("")), ("PUSH_INTERNAL_NETWORKS", "deny")]).await;

    for host in ["localhost", "127.0.0.1"] {
        push_one(&fixture, &endpoint.url(&format!("http://{host}"))).await;
        logs(&fixture, &format!("{host} has no address that is allowed")).await;
    }
    assert_eq!(proxy.count(), 0);
}
