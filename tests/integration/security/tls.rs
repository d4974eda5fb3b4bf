//! TLS on the shared port.

use std::{
    path::Path,
    process::{Command, Output},
};

use landline::api::proto::pubsub::{
    PullRequest, Subscription, Topic, publisher_client::PublisherClient, subscriber_client::SubscriberClient,
};
use tempfile::TempDir;
use tonic::{
    Code, Request, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

use crate::{
    fixture::{
        Backend, Fixture, OWN_ADDRESS, Received,
        api::publish_request,
        certificates::{Authority, Files},
        keys::KeyFile,
        message,
        node::{Node, binary},
        tls::Client,
        wait::{SOON, eventually},
    },
    for_one_backend, for_two_nodes,
    migration::mirror::Mirror,
};

for_one_backend!(
    a_certificate_outside_its_validity_never_replaces_a_valid_one,
    a_node_that_rejects_a_renewed_chain_stays_ready,
    failed_handshakes_are_counted_by_cause_and_logged_once,
    the_admin_port_offers_tls,
    grpc_and_rest_share_the_port_over_tls,
    a_changed_certificate_is_used_without_a_restart,
    a_client_without_a_certificate_is_let_in_only_where_it_is_optional,
    the_program_s_own_clients_speak_tls,
    a_client_certificate_says_who_calls,
    a_mirror_between_https_endpoints_shows_its_keys,
);

for_two_nodes!(a_rolling_restart_stops_at_a_chain_that_a_running_node_has_rejected);

struct Setup {
    folder: TempDir,
    authority: Authority,
    server: Files,
}

impl Setup {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new();
        let server = authority.issue(folder.path(), "server");
        authority.write(folder.path(), "ca");
        Self { folder, authority, server }
    }

    fn path(&self) -> &Path {
        self.folder.path()
    }

    async fn start(&self, backend: Backend, more: &[(&str, &str)]) -> Fixture {
        let (certificate, key) = (self.server.certificate.to_str().unwrap(), self.server.key.to_str().unwrap());
        let settings = [&[("TLS_CERT_FILE", certificate), ("TLS_KEY_FILE", key)], more].concat();
        Fixture::start_with(backend, &settings).await
    }

    fn client(&self, identity: Option<&Files>) -> Client {
        Client::new(&self.path().join("ca.pem"), identity)
    }
}

async fn create(channel: Channel, topic: &str) -> Result<(), tonic::Status> {
    let topic = Topic { name: format!("projects/tls/topics/{topic}"), ..Default::default() };
    PublisherClient::new(channel).create_topic(topic).await.map(|_| ())
}

fn rest(setup: &Setup) -> reqwest::ClientBuilder {
    let root = reqwest::Certificate::from_pem(setup.authority.pem().as_bytes()).unwrap();
    reqwest::Client::builder().tls_certs_only([root])
}

async fn grpc_and_rest_share_the_port_over_tls(backend: Backend) {
    let setup = Setup::new();
    let fixture = setup.start(backend, &[]).await;
    let address = fixture.nodes[0].address;
    create(setup.client(None).channel(address).await.unwrap(), "orders").await.unwrap();

    let url = format!("https://{address}/v1/projects/tls/topics");
    for builder in [rest(&setup), rest(&setup).http1_only()] {
        let answer = builder.build().unwrap().get(&url).send().await.unwrap();
        assert!(answer.text().await.unwrap().contains("projects/tls/topics/orders"));
    }
    // Neither a client that does not trust the server nor one without TLS gets an answer.
    let foreign = Authority::new();
    let path = foreign.write(setup.path(), "foreign");
    assert!(Client::new(&path, None).channel(address).await.is_err());
    assert!(reqwest::get(format!("http://{address}/")).await.is_err());
    let plain = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    assert_eq!(create(plain, "plain").await.unwrap_err().message(), "This port requires TLS. Connect with https://.");
    assert!(!fixture.nodes[0].log_tail().contains("PRIVATE KEY"));
}

async fn a_changed_certificate_is_used_without_a_restart(backend: Backend) {
    let setup = Setup::new();
    let fixture = setup.start(backend, &[]).await;
    let address = fixture.nodes[0].address;
    let before = setup.client(None).channel(address).await.unwrap();
    // The key alone does not fit the certificate; the server goes on with what it has.
    let (old, old_key) = (std::fs::read(&setup.server.certificate).unwrap(), std::fs::read(&setup.server.key).unwrap());
    setup.authority.issue(setup.path(), "server");
    let (new, new_key) = (std::fs::read(&setup.server.certificate).unwrap(), std::fs::read(&setup.server.key).unwrap());
    assert!(old != new && old_key != new_key);
    std::fs::write(&setup.server.certificate, "not a certificate").unwrap();
    eventually("the server complains", SOON, async || fixture.nodes[0].log_tail().contains("can't be used")).await;
    create(setup.client(None).channel(address).await.unwrap(), "between").await.unwrap();

    std::fs::write(&setup.server.certificate, &new).unwrap();
    eventually("the new certificate is shown", SOON, async || {
        setup.client(None).is_shown(address, &setup.server.certificate).await
    })
    .await;
    // A connection outlives the certificate it began with.
    create(before, "after").await.unwrap();
}

async fn a_client_without_a_certificate_is_let_in_only_where_it_is_optional(backend: Backend) {
    let setup = Setup::new();
    let ca = setup.path().join("ca.pem");
    let own = setup.authority.issue(setup.path(), "orders");
    let foreign = Authority::new().issue(setup.path(), "foreign");
    for (auth, without) in [("optional", true), ("required", false)] {
        let fixture = setup.start(backend, &[("TLS_CLIENT_CA_FILE", ca.to_str().unwrap()), ("TLS_CLIENT_AUTH", auth)]).await;
        let address = fixture.nodes[0].address;
        // TLS 1.3 tells the client of its refusal after the handshake, on the first call.
        let reaches = async |identity: Option<&Files>| match setup.client(identity).channel(address).await {
            Ok(channel) => create(channel, &format!("t-{}", identity.is_some())).await.is_ok(),
            Err(_) => false,
        };
        assert!(reaches(Some(&own)).await, "{auth}");
        assert!(!reaches(Some(&foreign)).await, "{auth}");
        assert_eq!(reaches(None).await, without, "{auth}");
    }
}

async fn a_client_certificate_says_who_calls(backend: Backend) {
    let setup = Setup::new();
    let ca = setup.path().join("ca.pem");
    let [orders, other] = ["orders", "other"].map(|name| setup.authority.issue(setup.path(), name));
    let settings = [
        ("TLS_CLIENT_CA_FILE", ca.to_str().unwrap()),
        ("TLS_CLIENT_AUTH", "optional"),
        ("AUTH", "enforce"),
        ("AUTH_ADMINS", "principal://tls/orders"),
    ];
    let fixture = setup.start(backend, &settings).await;
    let address = fixture.nodes[0].address;
    for (identity, expected) in
        [(Some(&orders), None), (Some(&other), Some(Code::PermissionDenied)), (None, Some(Code::Unauthenticated))]
    {
        let created = create(setup.client(identity).channel(address).await.unwrap(), "orders").await;
        assert_eq!(created.err().map(|status| status.code()), expected);
    }
}

fn run(arguments: &[&str], settings: &[(&str, &str)]) -> Output {
    let settings = settings.iter().map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value));
    Command::new(binary()).args(arguments).envs(settings).output().unwrap()
}

async fn the_program_s_own_clients_speak_tls(backend: Backend) {
    let setup = Setup::new();
    let fixture = setup.start(backend, &[]).await;
    let address = fixture.nodes[0].address.to_string();
    let ca = setup.path().join("ca.pem");
    let ca = ca.to_str().unwrap();
    let (certificate, key) = (setup.server.certificate.to_str().unwrap(), setup.server.key.to_str().unwrap());
    let port = fixture.nodes[0].address.port().to_string();
    let own = [("TLS_CERT_FILE", certificate), ("TLS_KEY_FILE", key), ("PORT", port.as_str())];
    let bench = ["bench", "publish", "--messages", "100", "--ca-file", ca, "--endpoint"];
    let endpoint = format!("https://{address}");
    let bench = [&bench[..], &[endpoint.as_str()]].concat();
    for (arguments, settings) in
        [(&["healthcheck"][..], &own[..]), (&["healthcheck", "--address", &address, "--ca-file", ca], &[]), (&bench, &[])]
    {
        let output = run(arguments, settings);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let strange = setup.authority.issue(setup.path(), "strange");
    let strange = [("TLS_CERT_FILE", strange.certificate.to_str().unwrap()), ("TLS_KEY_FILE", key), ("PORT", &port)];
    for (arguments, settings) in [(&["healthcheck", "--address", &address][..], &[][..]), (&["healthcheck"], &strange)] {
        assert!(!run(arguments, settings).status.success(), "{arguments:?}");
    }
}

/// A server that speaks TLS alone and enforces authentication, and its administrator.
struct Guarded {
    fixture: Fixture,
    channel: Channel,
    admin: KeyFile,
}

impl Guarded {
    /// `role` of project `tls` goes to the owner of the key file `NAME.json`, and an administrator has another.
    async fn start(setup: &Setup, backend: Backend, name: &str, role: &str) -> Self {
        let path = |name: String| setup.path().join(name).display().to_string();
        let (keys, policy) = (path(format!("{name}-keys.json")), path(format!("{name}-policy.json")));
        let (own, admin) = (path(format!("{name}.json")), path(format!("{name}-admin.json")));
        for (out, email) in [(&own, format!("{name}@tls.example")), (&admin, "admin@tls.example".into())] {
            let made = run(&["keys", "create", "--out", out, "--email", &email], &[("AUTH_KEYS_FILE", &keys)]);
            assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        }
        let binding = serde_json::json!({"role": role, "members": [format!("serviceAccount:{name}@tls.example")]});
        std::fs::write(&policy, serde_json::json!({"projects": {"tls": [binding]}}).to_string()).unwrap();
        let settings = [
            ("AUTH", "enforce"),
            ("AUTH_KEYS_FILE", keys.as_str()),
            ("AUTH_POLICY_FILE", policy.as_str()),
            ("AUTH_ADMINS", "serviceAccount:admin@tls.example"),
        ];
        let fixture = setup.start(backend, &settings).await;
        let channel = setup.client(None).channel(fixture.nodes[0].address).await.unwrap();
        Self { fixture, channel, admin: KeyFile::read(Path::new(&admin)) }
    }

    /// Calls of the administrator.
    fn service(&self) -> InterceptedService<Channel, impl FnMut(Request<()>) -> Result<Request<()>, Status> + use<>> {
        let token = format!("Bearer {}", self.admin.sign("https://pubsub.googleapis.com/")).parse().unwrap();
        InterceptedService::new(self.channel.clone(), move |mut request: Request<()>| {
            request.metadata_mut().insert("authorization", tonic::metadata::MetadataValue::clone(&token));
            Ok(request)
        })
    }

    /// A topic and a subscription of it.
    async fn pair(&self, id: &str) -> (String, String) {
        let (topic, subscription) = (format!("projects/tls/topics/{id}"), format!("projects/tls/subscriptions/{id}"));
        let made = Topic { name: topic.clone(), ..Default::default() };
        PublisherClient::new(self.service()).create_topic(made).await.unwrap();
        let made = Subscription { name: subscription.clone(), topic: topic.clone(), ..Default::default() };
        SubscriberClient::new(self.service()).create_subscription(made).await.unwrap();
        (topic, subscription)
    }

    /// The next message's text.
    #[allow(deprecated)]
    async fn take(&self, subscription: &str) -> String {
        let request = PullRequest { subscription: subscription.to_owned(), max_messages: 1, return_immediately: false };
        let pulled = SubscriberClient::new(self.service()).pull(request).await.unwrap().into_inner();
        Received::decode(pulled.received_messages.into_iter().next().expect("a message")).text().to_owned()
    }

    fn url(&self) -> String {
        format!("https://localhost:{}", self.fixture.nodes[0].address.port())
    }
}

async fn a_mirror_between_https_endpoints_shows_its_keys(backend: Backend) {
    let setup = Setup::new();
    // No more than the mirror needs at either end.
    let source = Guarded::start(&setup, backend, "reader", "roles/pubsub.subscriber").await;
    let target = Guarded::start(&setup, backend, "writer", "roles/pubsub.publisher").await;
    let ((from, subscription), (to, arrived)) = (source.pair("orders").await, target.pair("copies").await);
    let publish = publish_request(&from, ["one", "two", "three"].map(message));
    PublisherClient::new(source.service()).publish(publish).await.unwrap();

    let path = |name: &str| setup.path().join(name).display().to_string();
    let (ca, reader, writer) = (path("ca.pem"), path("reader.json"), path("writer.json"));
    let (here, there) = (source.url(), target.url());
    let trust = ["--from-ca-file", &ca, "--to-ca-file", &ca];
    let ends = ["mirror", "--from", &here, "--to", &there, "--subscription", &subscription, "--topic", &to];
    for (more, told) in [
        (&["--to-key-file", &writer][..], format!("{subscription}: Unauthenticated")),
        (&["--from-key-file", &reader][..], format!("{to}: Unauthenticated")),
        (&["--from-key-file", &reader, "--to-key-file", &reader][..], format!("{to}: Unauthenticated")),
    ] {
        let output = run(&[&ends[..], &trust, more].concat(), &[]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains(&told), "{error}");
    }
    let keys = ["--from-key-file", &reader, "--to-key-file", &writer];
    // Without the authority nothing is said to the servers at all.
    let distrust = Mirror::start_with(&here, &there, &subscription, &to, setup.path(), &keys);
    eventually("the distrust is told", SOON, async || distrust.log().contains("certificate")).await;
    drop(distrust);

    let mirror = Mirror::start_with(&here, &there, &subscription, &to, setup.path(), &[&trust[..], &keys].concat());
    let mut texts = Vec::new();
    for _ in 0..3 {
        texts.push(target.take(&arrived).await);
    }
    texts.sort();
    assert_eq!(texts, ["one", "three", "two"]);
    let (status, log) = mirror.stop();
    assert!(status.success() && log.contains(" copied=3"), "{log}");
    assert!(!log.contains("PRIVATE") && !log.contains("eyJ"), "{log}");
}

async fn a_certificate_outside_its_validity_never_replaces_a_valid_one(backend: Backend) {
    let setup = Setup::new();
    setup.authority.issue_for_years(setup.path(), "server", 2000..2001);
    let fixture = setup.start(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let logged = async |text: &str| eventually(text, SOON, async || fixture.nodes[0].log_tail().contains(text)).await;
    let expires_in_2100 = async || {
        let page = reqwest::get(format!("http://{}/metrics", fixture.admins[0])).await.unwrap().text().await.unwrap();
        page.contains("landline_tls_certificate_expiry_timestamp_seconds{listener=\"api\"} 4102444800\n")
    };
    logged("expired at 2001-01-01").await;
    setup.authority.issue_for_years(setup.path(), "server", 2000..2100);
    eventually("the renewal", SOON, async || expires_in_2100().await).await;
    for (years, warning) in [(2000..2002, "expired at 2002-01-01"), (2200..2300, "not valid before 2200-01-01")] {
        setup.authority.issue_for_years(setup.path(), "server", years);
        logged(warning).await;
        setup.client(None).channel(fixture.nodes[0].address).await.unwrap();
        assert!(expires_in_2100().await);
        let mut probe = Command::new(binary());
        probe.arg("healthcheck").env("CONNECTORS_GCP_PORT", fixture.nodes[0].address.port().to_string());
        probe
            .env("CONNECTORS_GCP_TLS_CERT_FILE", &setup.server.certificate)
            .env("CONNECTORS_GCP_TLS_KEY_FILE", &setup.server.key);
        assert!(probe.status().unwrap().success(), "the node stays ready");
    }
}

async fn a_node_that_rejects_a_renewed_chain_stays_ready(backend: Backend) {
    let setup = Setup::new();
    let fixture = setup.start(backend, &[]).await;
    let node = &fixture.nodes[0];

    let renewed = Authority::new().issue(setup.path(), "renewed");
    let with_wrong_issuer = std::fs::read_to_string(renewed.certificate).unwrap() + &setup.authority.pem();
    std::fs::write(&setup.server.certificate, with_wrong_issuer).unwrap();
    std::fs::copy(renewed.key, &setup.server.key).unwrap();
    eventually("the warning", SOON, async || node.log_tail().contains("lacks the certificate's issuer")).await;

    setup.client(None).channel(node.address).await.unwrap();
    let port = node.address.port().to_string();
    let settings = [
        ("TLS_CERT_FILE", setup.server.certificate.to_str().unwrap()),
        ("TLS_KEY_FILE", setup.server.key.to_str().unwrap()),
        ("PORT", &port),
    ];
    assert!(run(&["healthcheck"], &settings).status.success());
}

async fn a_rolling_restart_stops_at_a_chain_that_a_running_node_has_rejected(backend: Backend) {
    let setup = Setup::new();
    let mut fixture = setup.start(backend, &[]).await;
    let [restarted, running] = &mut fixture.nodes[..] else { panic!("two nodes") };
    let logged = async |node: &Node, text: &str, times: usize| {
        eventually(text, SOON, async || std::fs::read_to_string(&node.spec.log).unwrap().matches(text).count() >= times).await;
    };

    setup.authority.issue_for_years(setup.path(), "server", 2000..2001);
    logged(running, "no node will start with the rejected certificate chain", 1).await;
    restarted.terminate();
    restarted.wait(SOON).unwrap();

    let log = Node::start(restarted.spec.clone()).err().expect("the node does not start");
    assert!(log.contains("TLS_CERT_FILE: not starting with a chain that the running node"), "{log}");
    assert!(log.contains("has rejected: a certificate of the chain expired at 2001-01-01"), "{log}");
    create(setup.client(None).channel(running.address).await.unwrap(), "orders").await.unwrap();

    // A corrected file lets the rollout continue.
    setup.authority.issue(setup.path(), "server");
    restarted.restart();
    create(setup.client(None).channel(restarted.address).await.unwrap(), "invoices").await.unwrap();
    logged(running, "no longer rejects", 1).await;

    // With no node left to serve a better chain, the file is used as it is.
    setup.authority.issue_for_years(setup.path(), "server", 2000..2002);
    logged(running, "no node will start with the rejected certificate chain", 2).await;
    for node in [&mut *restarted, &mut *running] {
        node.kill();
    }
    restarted.restart();
    running.restart();
}

async fn failed_handshakes_are_counted_by_cause_and_logged_once(backend: Backend) {
    let setup = Setup::new();
    let ca = setup.path().join("ca.pem");
    let settings =
        [("TLS_CLIENT_CA_FILE", ca.to_str().unwrap()), ("TLS_CLIENT_AUTH", "required"), ("ADMIN_ADDRESS", OWN_ADDRESS)];
    let fixture = setup.start(backend, &settings).await;
    let address = fixture.nodes[0].address;

    for sent in [&b""[..], b"\x16\x03", b"GET / HTTP/1.1\r\n\r\n"] {
        std::io::Write::write_all(&mut std::net::TcpStream::connect(address).unwrap(), sent).unwrap();
    }
    rest(&setup).build().unwrap().get(format!("https://{address}/")).send().await.unwrap_err();
    let distrustful = Client::new(&Authority::new().write(setup.path(), "foreign"), None);
    for _ in 0..3 {
        distrustful.channel(address).await.unwrap_err();
    }

    let expected = [("closed", 1), ("plaintext", 1), ("client_certificate", 1), ("server_certificate", 3), ("protocol", 0)];
    eventually("the counts", SOON, async || {
        let page = reqwest::get(format!("http://{}/metrics", fixture.admins[0])).await.unwrap().text().await.unwrap();
        expected.iter().all(|(cause, count)| page.contains(&format!("{{listener=\"api\",cause=\"{cause}\"}} {count}\n")))
    })
    .await;
    assert_eq!(fixture.nodes[0].log_tail().matches("server_certificate").count(), 1);
}

async fn the_admin_port_offers_tls(backend: Backend) {
    let setup = Setup::new();
    let password = setup.path().join("password");
    std::fs::write(&password, "a-long-password").unwrap();
    let settings = [
        ("ADMIN_TLS_CERT_FILE", setup.server.certificate.to_str().unwrap()),
        ("ADMIN_TLS_KEY_FILE", setup.server.key.to_str().unwrap()),
        ("ADMIN_PASSWORD_FILE", password.to_str().unwrap()),
        ("ADMIN_ADDRESS", OWN_ADDRESS),
    ];
    let fixture = Fixture::start_with(backend, &settings).await;
    let admin = &fixture.admins[0];
    let client = rest(&setup).redirect(reqwest::redirect::Policy::none()).build().unwrap();
    assert!(client.get(format!("http://{admin}/livez")).send().await.is_err());
    let diagnosed = std::process::Command::new(binary()).args(["diagnose", "--admin", &admin.to_string()]).output().unwrap();
    assert!(String::from_utf8_lossy(&diagnosed.stderr).contains("write https://"), "{diagnosed:?}");
    let login = client.post(format!("https://{admin}/login")).body("password=a-long-password").send().await.unwrap();
    assert!(login.headers()["set-cookie"].to_str().unwrap().ends_with("; Secure"));
    let metrics = client.get(format!("https://{admin}/metrics")).send().await.unwrap().text().await.unwrap();
    assert!(metrics.contains("expiry_timestamp_seconds{listener=\"admin\"}"));

    let (_, subscription) = fixture.api().await.pair().await;
    for name in ["wait", "peek"] {
        let [mut by_settings, mut by_flags] = [(); 2].map(|()| Command::new(binary()));
        by_settings.arg(name).envs(settings.map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)));
        by_settings.env("CONNECTORS_GCP_ADMIN_ADDRESS", admin);
        by_flags.env("CONNECTORS_GCP_ADMIN_PASSWORD_FILE", &password);
        by_flags.args([name, "--admin", admin, "--ca-file"]).arg(setup.path().join("ca.pem"));
        for mut command in [by_settings, by_flags] {
            let output = command.arg(&subscription).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    }
}
