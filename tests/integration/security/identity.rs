//! Push identities, identity providers and the token exchange.

use std::sync::{Arc, Mutex};

use aws_lc_rs::{
    rsa::{KeyPair, KeySize},
    signature::{KeyPair as _, RsaPublicKeyComponents},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;

use super::*;
use crate::{fixture::keys, for_every_backend, for_two_nodes};

for_every_backend!(
    #[before_commit(Embedded)]
    a_push_identity_requires_act_as
);
for_two_nodes!(
    #[before_commit()]
    an_exchanged_token_works_on_every_node
);
for_one_backend!(
    a_provider_outage_is_retryable_on_every_request,
    a_discovery_token_is_reloaded_and_sent_only_to_its_issuer,
    prefixes_separate_the_principals_of_two_issuers,
    security_files_may_be_saved_on_windows,
);

async fn a_push_identity_requires_act_as(backend: Backend) {
    let (security, sink) = (Security::new(), Sink::start().await);
    let editors = ["serviceAccount:editor@p1.example", "serviceAccount:viewer@p1.example"];
    let mut policy = json!({
        "projects": {"p1": [{"role": "roles/pubsub.editor", "members": editors}]},
        "serviceAccounts": {"push@p1.example": [{"role": "roles/iam.serviceAccountUser", "members": [editors[1]]}]},
    });
    security.write_policy(&policy);
    let settings = [("AUTH_ADMINS", "serviceAccount:admin@p1.example"), ("PUSH_INTERNAL_NETWORKS", "allow")];
    let fixture = security.start(backend, &settings).await;
    let [admin, editor, granted] = ["admin", "editor", "viewer"].map(|name| Caller::new(&fixture, Some(security.token(name))));
    let (topic, pull) = create(&admin, "p1").await;
    let name = "projects/p1/subscriptions/pushed";
    let push = |email: &str| json!({"pushEndpoint": sink.url("/"), "oidcToken": {"serviceAccountEmail": email}});
    let [create, update, modify] =
        ["CreateSubscription", "UpdateSubscription", "ModifyPushConfig"].map(|m| format!("{SUBSCRIBER}.{m}"));

    let subscription = json!({"name": name, "topic": topic, "pushConfig": push("push@p1.example")});
    let denied = editor.call(&create, subscription.clone()).await.unwrap_err();
    assert!(denied.code() == Code::PermissionDenied && denied.message().contains("iam.serviceAccounts.actAs"), "{denied}");
    let rest = reqwest::Client::new().put(format!("http://{}/v1/{name}", fixture.nodes.last().unwrap().address));
    assert_eq!(rest.bearer_auth(security.token("editor")).body(subscription.to_string()).send().await.unwrap().status(), 403);
    granted.call(&create, subscription).await.unwrap();

    // The same for exports. With the permission, these fail only because the table is not mapped.
    let config = json!({"table": "p1.d.t", "serviceAccountEmail": "push@p1.example"});
    for (caller, expected) in [(&editor, Code::PermissionDenied), (&granted, Code::InvalidArgument)] {
        let export = json!({"name": "projects/p1/subscriptions/export", "topic": topic, "bigqueryConfig": config});
        assert_eq!(caller.code(&create, export).await, expected);
        let request = json!({"subscription": {"name": pull, "bigqueryConfig": config}, "updateMask": "bigqueryConfig"});
        assert_eq!(caller.code(&update, request).await, expected);
    }

    for (caller, config, expected) in [
        (&editor, push("push@p1.example"), Code::PermissionDenied),
        (&granted, push("other@p1.example"), Code::PermissionDenied),
        (&editor, push("editor@p1.example"), Code::Ok),
        (&admin, push("other@p1.example"), Code::Ok),
        (&editor, json!({}), Code::Ok),
    ] {
        assert_eq!(caller.code(&modify, json!({"subscription": pull, "pushConfig": config})).await, expected, "{config}");
    }
    // The request names the editor's own identity, but these masks keep the stored one.
    let own =
        json!({"pushEndpoint": sink.url("/other"), "oidcToken": {"serviceAccountEmail": "editor@p1.example", "audience": "x"}});
    for (mask, config, expected) in [
        ("pushConfig.pushEndpoint", own.clone(), Code::PermissionDenied),
        ("pushConfig.oidcToken.audience", own, Code::PermissionDenied),
        ("pushConfig", push("other@p1.example"), Code::PermissionDenied),
        ("pushConfig,labels", push("push@p1.example"), Code::Ok),
    ] {
        let request = json!({"subscription": {"name": name, "pushConfig": config, "labels": {"a": "b"}}, "updateMask": mask});
        assert_eq!(editor.code(&update, request).await, expected, "{mask}");
    }

    // The subscription keeps pushing after its creator has lost the role.
    policy["serviceAccounts"] = json!({});
    security.write_policy(&policy);
    let request = json!({"subscription": name, "pushConfig": push("push@p1.example")});
    eventually("the revocation", SOON, async || granted.code(&modify, request.clone()).await == Code::PermissionDenied).await;
    admin.call(&format!("{PUBLISHER}.Publish"), json!({"topic": topic, "messages": [{"data": "eA=="}]})).await.unwrap();
    let pushed = sink.next().await;
    let claims = keys::claims(pushed.header("authorization").unwrap());
    assert_eq!((pushed.target.as_str(), claims["email"].as_str().unwrap()), ("/", "push@p1.example"));
}

/// An OpenID Connect provider.
struct Provider {
    url: String,
    key: KeyPair,
    /// The only `Authorization` header that it accepts; empty for none.
    expected: Arc<Mutex<&'static str>>,
}

impl Provider {
    async fn start(authorization: &'static str) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let key = KeyPair::generate(KeySize::Rsa2048).unwrap();
        let modulus = URL_SAFE_NO_PAD.encode(RsaPublicKeyComponents::<Vec<u8>>::from(key.public_key()).n);
        // Serves as both the discovery document and the key set.
        let document =
            json!({"issuer": url, "jwks_uri": format!("{url}/keys"), "keys": [{"kty": "RSA", "n": modulus, "e": "AQAB"}]});
        let provider = Self { url, key, expected: Arc::new(Mutex::new(authorization)) };
        let expected = provider.expected.clone();
        let service = service_fn(move |request: http::Request<Incoming>| {
            let given = request.headers().get("authorization").map_or("", |value| value.to_str().unwrap());
            let status: u16 = if given == *expected.lock().unwrap() { 200 } else { 403 };
            std::future::ready(http::Response::builder().status(status).body(document.to_string()))
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        provider
    }

    fn token(&self, audience: &str, lifetime: i64) -> String {
        let claims =
            json!({"iss": self.url, "sub": "pod", "groups": "pods", "aud": [audience], "exp": keys::now() as i64 + lifetime});
        keys::sign(&self.key, &claims)
    }
}

async fn trusting(backend: Backend, issuers: &str, token_files: &str) -> Fixture {
    let shared = issuers.split(',').map(|issuer| format!("{issuer}=")).collect::<Vec<_>>().join(",");
    let settings = [
        ("AUTH", "enforce"),
        ("AUTH_ADMINS", "group:pods"),
        ("AUTH_AUDIENCES", "landline"),
        ("AUTH_OIDC_ISSUERS", issuers),
        ("AUTH_OIDC_TOKEN_FILES", token_files),
        ("AUTH_OIDC_GROUPS_PREFIXES", &shared),
        ("AUTH_OIDC_EMAIL_PREFIXES", &shared),
    ];
    Fixture::start_with(backend, &settings).await
}

/// Lists topics over gRPC on the first node and over REST on the last.
async fn list(fixture: &Fixture, token: &str) -> (Code, u16) {
    let grpc = Caller::new(fixture, Some(token.into()))
        .code(&format!("{PUBLISHER}.ListTopics"), json!({"project": "projects/p1"}))
        .await;
    let url = format!("http://{}/v1/projects/p1/topics", fixture.nodes.last().unwrap().address);
    (grpc, reqwest::Client::new().get(url).bearer_auth(token).send().await.unwrap().status().as_u16())
}

async fn exchange(fixture: &Fixture, kind: &str, token: &str) -> (u16, Value) {
    let urn = "urn:ietf:params:oauth";
    // Clients send the token file as it is, with its line ending.
    let form =
        format!("grant_type={urn}:grant-type:token-exchange&subject_token_type={urn}:token-type:{kind}&subject_token={token}%0A");
    let response =
        reqwest::Client::new().post(format!("http://{}/token", fixture.nodes[0].address)).body(form).send().await.unwrap();
    (response.status().as_u16(), body(response).await)
}

async fn an_exchanged_token_works_on_every_node(backend: Backend) {
    let (provider, untrusted) = (Provider::start("").await, Provider::start("").await);
    let fixture = trusting(backend, &provider.url, "").await;
    let (status, granted) = exchange(&fixture, "jwt", &provider.token("landline", 600)).await;
    assert_eq!((status, &granted["issued_token_type"]), (200, &json!("urn:ietf:params:oauth:token-type:access_token")));
    assert!((500..=600).contains(&granted["expires_in"].as_u64().unwrap()), "{granted}");
    assert_eq!(list(&fixture, granted["access_token"].as_str().unwrap()).await, (Code::Ok, 200));
    for (kind, token, error) in [
        ("jwt", provider.token("other", 600), "invalid_grant"),
        ("jwt", provider.token("landline", -600), "invalid_grant"),
        ("jwt", untrusted.token("landline", 600), "invalid_grant"),
        ("saml2", provider.token("landline", 600), "invalid_request"),
    ] {
        let (status, response) = exchange(&fixture, kind, &token).await;
        assert_eq!((status, &response["error"]), (400, &json!(error)), "{response}");
    }
}

async fn a_provider_outage_is_retryable_on_every_request(backend: Backend) {
    let provider = Provider::start("rejects everything").await;
    let fixture = trusting(backend, &provider.url, "").await;
    let token = provider.token("landline", 600);
    for _ in 0..2 {
        assert_eq!(list(&fixture, &token).await, (Code::Unavailable, 503));
        assert_eq!(exchange(&fixture, "jwt", &token).await.0, 503);
    }
    *provider.expected.lock().unwrap() = "";
    eventually("the recovery", SOON, async || list(&fixture, &token).await == (Code::Ok, 200)).await;
}

async fn a_discovery_token_is_reloaded_and_sent_only_to_its_issuer(backend: Backend) {
    let (cluster, public) = (Provider::start("Bearer rotated").await, Provider::start("").await);
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "first").unwrap();
    let token_files = format!("{}={}", cluster.url, file.path().display());
    let fixture = trusting(backend, &format!("{},{}", cluster.url, public.url), &token_files).await;
    fs::write(&file, "\u{FEFF}rotated\r\n").unwrap();
    for provider in [cluster, public] {
        assert_eq!(list(&fixture, &provider.token("landline", 600)).await, (Code::Ok, 200));
    }
}

async fn prefixes_separate_the_principals_of_two_issuers(backend: Backend) {
    let own = Provider::start("").await;
    let partner = Provider::start("").await;
    let issuers = format!("{},{}", own.url, partner.url);

    let shared = trusting(backend, &issuers, "").await;
    assert_eq!(list(&shared, &partner.token("landline", 600)).await, (Code::Ok, 200));

    let [roles, upn, prefix] = ["realm_access.roles", "upn", "partner:"].map(|value| format!("{}={value}", partner.url));
    let settings = [
        ("AUTH", "enforce"),
        ("AUTH_ADMINS", "group:pods,group:partner:ops,user:partner:ann@shop.example"),
        ("AUTH_AUDIENCES", "landline"),
        ("AUTH_OIDC_ISSUERS", &issuers),
        ("AUTH_OIDC_GROUPS_CLAIMS", &roles),
        ("AUTH_OIDC_GROUPS_PREFIXES", &prefix),
        ("AUTH_OIDC_EMAIL_CLAIMS", &upn),
        ("AUTH_OIDC_EMAIL_PREFIXES", &prefix),
    ];
    for missing in ["AUTH_OIDC_GROUPS_PREFIXES", "AUTH_OIDC_EMAIL_PREFIXES"] {
        let incomplete: Vec<_> = settings.into_iter().filter(|(name, _)| *name != missing).collect();
        let log = Fixture::try_start(backend, &incomplete).err().unwrap();
        assert!(log.contains(missing) && log.contains("the same principals"), "{log}");

        let arguments = incomplete.iter().map(|(name, value)| format!("--set={name}={value}"));
        assert_eq!(Command::new(binary()).arg("check-config").args(arguments).output().unwrap().status.code(), Some(2));
    }
    let separate = Fixture::start_with(backend, &settings).await;

    for (provider, claim, value, is_allowed) in [
        (&own, "groups", json!(["pods"]), true),
        (&own, "groups", json!(["ops", "partner:ops"]), false),
        (&partner, "realm_access", json!({"roles": ["pods"]}), false),
        (&partner, "realm_access", json!({"roles": ["ops"]}), true),
        (&partner, "upn", json!("Ann@Shop.example"), true),
    ] {
        let claims = json!({"iss": provider.url, "sub": "1", "aud": "landline", "exp": keys::now() + 600, claim: value});
        let expected = if is_allowed { (Code::Ok, 200) } else { (Code::PermissionDenied, 403) };
        assert_eq!(list(&separate, &keys::sign(&provider.key, &claims)).await, expected, "{claims}");
    }
}

async fn security_files_may_be_saved_on_windows(backend: Backend) {
    let (security, authority) = (Security::new(), crate::fixture::certificates::Authority::new());
    authority.issue(security.folder.path(), "admin");
    security.key("viewer").1.write(&security.path("key.json"));
    fs::write(security.path("password"), "a long password \n \n").unwrap();
    let [certificate, key, password, ..] =
        ["admin.crt", "admin.key", "password", "key.json", "keys.json", "policy.json"].map(|name| {
            let text = format!("\u{FEFF}{}", fs::read_to_string(security.path(name)).unwrap().replace('\n', "\r\n"));
            fs::write(security.path(name), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
            security.path(name).display().to_string()
        });
    let settings = [
        ("ADMIN_ADDRESS", crate::fixture::OWN_ADDRESS),
        ("ADMIN_TLS_CERT_FILE", &certificate),
        ("ADMIN_TLS_KEY_FILE", &key),
        ("ADMIN_PASSWORD_FILE", &password),
    ];
    let fixture = security.start(backend, &settings).await;
    assert_eq!(list(&fixture, &security.key("viewer").1.sign(AUDIENCE)).await, (Code::Ok, 200));
    let mut command = Command::new(binary());
    command.args(["topics", "list", "--project", "p1", "--endpoint", &fixture.nodes[0].address.to_string(), "--key-file"]);
    assert!(command.arg(security.path("key.json")).status().unwrap().success());
    let client = reqwest::Client::builder().tls_certs_only([reqwest::Certificate::from_pem(authority.pem().as_bytes()).unwrap()]);
    let page = client.build().unwrap().get(format!("https://{}/topics", fixture.admins[0])).bearer_auth("a long password");
    assert_eq!(page.send().await.unwrap().status(), 200);
}
