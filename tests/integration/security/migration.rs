//! Permissions for mirrored publishes, Application Default Credentials and `HTTPS_PROXY`.

use std::{fs, net::SocketAddr, sync::Arc};

use http::{Request, Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional},
    net::{TcpListener, TcpStream},
};

use super::Security;
use crate::{
    fixture::{Backend, Fixture, rest, wait::SOON, within},
    for_one_backend,
    migration::harness::{Process, landline, transform},
};

for_one_backend!(
    skipping_transforms_requires_permission_to_update_the_topic,
    default_credentials_are_used_only_on_request,
    https_proxy_is_used
);

const RESOURCES: &str = "topics: [{name: projects/p1/topics/orders}]";

async fn skipping_transforms_requires_permission_to_update_the_topic(backend: Backend) {
    let security = Security::new();
    let server = security.start(backend, &[]).await;
    let send = async |caller: &str, verb: &str, path: &str, headers: &[(&str, &str)], body: Value| {
        let token = format!("Bearer {}", security.token(caller));
        let headers = [headers, &[("authorization", token.as_str())]].concat();
        rest::send(server.nodes[0].address, verb, &format!("/v1/projects/p1/{path}"), &headers, body.to_string()).await
    };
    send("admin", "PUT", "topics/plain", &[], json!({})).await.success();
    send("admin", "PUT", "topics/guarded", &[], json!({"messageTransforms": transform("throw 'no'")})).await.success();
    send("admin", "PUT", "subscriptions/one", &[], json!({"topic": "projects/p1/topics/plain"})).await.success();
    let targeted = [("x-landline-mirror", "1"), ("x-landline-subscription", "projects/p1/subscriptions/one")];
    for (caller, topic, headers, expected) in [
        ("publisher", "plain", &targeted[..1], None),
        ("publisher", "guarded", &targeted[..1], Some("PERMISSION_DENIED")),
        ("publisher", "plain", &targeted[..], Some("PERMISSION_DENIED")),
        ("viewer", "plain", &targeted[..1], Some("PERMISSION_DENIED")),
        ("editor", "guarded", &targeted[..1], None),
        ("editor", "plain", &targeted[..], None),
        ("editor", "guarded", &targeted[..], Some("INVALID_ARGUMENT")),
    ] {
        let response =
            send(caller, "POST", &format!("topics/{topic}:publish"), headers, json!({"messages": [{"data": "eA=="}]})).await;
        assert_eq!(response.json()["error"]["status"].as_str(), expected, "{caller} {topic} {headers:?}");
    }
}

/// Stands in for Google's metadata server and token endpoint. Returns its address and the paths requested.
async fn token_server(token: String) -> (SocketAddr, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, paths) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let (body, log) = (json!({"access_token": token, "token_type": "Bearer", "expires_in": 3600}).to_string(), paths.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        log.lock().push(request.uri().path().to_owned());
        std::future::ready(Response::builder().header("content-type", "application/json").body(body.clone()))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    (address, paths)
}

async fn default_credentials_are_used_only_on_request(backend: Backend) {
    let security = Security::new();
    let (server, (mock, paths)) = (security.start(backend, &[]).await, token_server(security.token("admin")).await);
    let (node, directory) = (server.nodes[0].address, security.folder.path());
    let run = |line: String, file: Option<&str>| {
        let mut command = landline(&line);
        command.env_clear().env("HOME", directory).env("GCE_METADATA_HOST", mock.to_string());
        Process::spawn(command.envs(file.map(|file| ("GOOGLE_APPLICATION_CREDENTIALS", file))), directory)
    };
    fs::write(security.path("file"), RESOURCES).unwrap();
    run(format!("apply -f file --endpoint {node}"), None).exits(1, "UNAUTHENTICATED").await;
    run(format!("apply -f file --endpoint 0.0.0.0:{} --google-auth", node.port()), None).exits(1, "require https").await;
    assert!(paths.lock().is_empty());
    run(format!("apply -f file --endpoint {node} --google-auth"), None).exits(0, "1 created").await;

    let login = json!({
        "type": "authorized_user", "client_id": "id", "client_secret": "secret", "refresh_token": "refresh",
        "token_uri": format!("http://{mock}/login"),
    });
    let import = format!("import --from {node} --project p1 --from-google-auth");
    for byte_order_mark in ["", "\u{feff}"] {
        fs::write(security.path("login.json"), format!("{byte_order_mark}{login}")).unwrap();
        run(import.clone(), Some("login.json")).exits(0, "topics/orders").await;
        assert_eq!(paths.lock().pop().unwrap(), "/login");
    }
    run(import, Some("missing.json")).exits(1, "missing.json").await;
}

async fn https_proxy_is_used(backend: Backend) {
    // This address reaches only this host, but is not exempt from the proxy as 127.0.0.1 is.
    let (directory, identity) =
        (tempfile::tempdir().unwrap(), rcgen::generate_simple_self_signed(["0.0.0.0".to_owned()]).unwrap());
    let files = [("cert", identity.cert.pem()), ("key", identity.signing_key.serialize_pem()), ("file", RESOURCES.into())];
    let [cert, key, _] = files.map(|(name, content)| {
        fs::write(directory.path().join(name), content).unwrap();
        directory.path().join(name).display().to_string()
    });
    let server = Fixture::start_with(backend, &[("TLS_CERT_FILE", &cert), ("TLS_KEY_FILE", &key)]).await;
    let (node, listener) = (server.nodes[0].address, TcpListener::bind("127.0.0.1:0").await.unwrap());
    let url = format!("http://user:secret@{}", listener.local_addr().unwrap());
    let proxy = tokio::spawn(async move {
        let (mut client, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while client.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let _ = copy_bidirectional(&mut client, &mut TcpStream::connect(node).await.unwrap()).await;
        head
    });
    let apply = |exempt: &str| {
        let mut command = landline(&format!("apply -f file --endpoint https://0.0.0.0:{} --ca-file cert", node.port()));
        Process::spawn(command.env("HTTPS_PROXY", &url).env("NO_PROXY", exempt), directory.path())
    };
    apply("").exits(0, "1 created").await;
    let head = within(SOON, "the proxy is used", proxy).await.unwrap();
    assert!(head.starts_with("CONNECT 0.0.0.0:") && head.contains("Basic dXNlcjpzZWNyZXQ="), "{head}");
    // The proxy has stopped.
    apply("0.0.0.0").exits(0, "0 created").await;
}
