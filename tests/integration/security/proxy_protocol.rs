//! A load balancer names its clients with the PROXY protocol.

use std::{fs, net::SocketAddr};

use reqwest::{Certificate, Client};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
};

use super::site::{PASSWORD, Site, send};
use crate::{
    fixture::{Backend, certificates::Authority, eventually, ports, wait::SOON},
    for_one_backend,
};

for_one_backend!(every_port_records_the_client, wrong_passwords_lock_out_only_their_client, another_address_cannot_name_a_client);

const LISTED: (&str, &str) = ("PROXY_PROTOCOL_FROM", "127.0.0.1");

/// Returns an address whose connections reach `node` as those of `client`.
async fn balancer(client: &str, node: &str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (header, node) = (format!("PROXY TCP4 {client} 192.0.2.100 4000 443\r\n"), node.to_owned());

    tokio::spawn(async move {
        while let Ok((mut front, _)) = listener.accept().await {
            let mut back = TcpStream::connect(&node).await.unwrap();
            back.write_all(header.as_bytes()).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut front, &mut back).await });
        }
    });
    address
}

/// The addresses in the audit log.
fn peers(site: &Site) -> Vec<String> {
    let log = fs::read_to_string(&site.fixture.nodes[0].spec.log).unwrap();
    let records = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    records.filter_map(|record| record["peer"].as_str().map(str::to_owned)).collect()
}

async fn every_port_records_the_client(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let files = authority.issue(directory.path(), "node");
    let (certificate, key) = (files.certificate.to_str().unwrap(), files.key.to_str().unwrap());
    let console = format!("127.0.0.1:{}", ports::reserve());
    let settings = [
        LISTED,
        ("LOG_FORMAT", "json"),
        ("CONSOLE_ADDRESS", &console),
        ("TLS_CERT_FILE", certificate),
        ("TLS_KEY_FILE", key),
        ("ADMIN_TLS_CERT_FILE", certificate),
        ("ADMIN_TLS_KEY_FILE", key),
    ];
    let site = Site::start(backend, &settings).await;
    let https = Client::builder().tls_certs_only([Certificate::from_pem(authority.pem().as_bytes()).unwrap()]).build().unwrap();

    let api = site.fixture.nodes[0].address;
    for (topic, address) in [("relayed", balancer("192.0.2.1", &api.to_string()).await), ("direct", api)] {
        let request = https.put(format!("https://{address}/v1/projects/p1/topics/{topic}"));
        assert_eq!(send(request.bearer_auth(site.security.token("root")).body(json!({}).to_string())).await.0, 200);
    }
    for (client, port) in [("192.0.2.2", &site.fixture.admins[0]), ("192.0.2.3", &console)] {
        let url = format!("https://{}/api/v1/activity", balancer(client, port).await);
        assert_eq!(send(https.get(url).bearer_auth("not the password")).await.0, 401);
    }

    for client in ["192.0.2.1", "127.0.0.1", "192.0.2.2", "192.0.2.3"] {
        eventually(client, SOON, async || peers(&site).iter().any(|peer| peer == client)).await;
    }
}

async fn wrong_passwords_lock_out_only_their_client(backend: Backend) {
    let site = Site::start(backend, &[LISTED]).await;
    let admin = &site.fixture.admins[0];
    let (guesser, operator) = (balancer("192.0.2.1", admin).await, balancer("192.0.2.2", admin).await);
    let http = Client::new();
    let status = async |address: SocketAddr, password: &str| {
        send(http.get(format!("http://{address}/api/v1/topics/p1/orders/diagnosis")).bearer_auth(password)).await.0
    };

    // If both had one address, the operator would either be locked out too, or reset the count of failures.
    eventually("the lockout", SOON, async || {
        let is_locked_out = status(guesser, "not the password").await == 429;
        assert_eq!(status(operator, PASSWORD).await, 200);
        is_locked_out
    })
    .await;
}

async fn another_address_cannot_name_a_client(backend: Backend) {
    for listed in ["", "192.0.2.0/24"] {
        let site = Site::start(backend, &[("PROXY_PROTOCOL_FROM", listed)]).await;
        for port in [site.fixture.nodes[0].address.to_string(), site.fixture.admins[0].clone()] {
            let url = format!("http://{}/readyz", balancer("192.0.2.1", &port).await);
            let status = Client::new().get(url).send().await.map(|response| response.status().as_u16());
            assert!(matches!(status, Ok(400) | Err(_)), "{listed}: {status:?}");
        }
    }
}
