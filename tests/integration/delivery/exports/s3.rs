//! S3 against a mock, which answers as gateways and strict buckets do.

use std::{collections::VecDeque, convert::Infallible, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::*;

for_one_backend!(only_a_stored_upload_is_acknowledged, credentials_and_encryption_come_from_the_file, the_ca_file_follows_libpq);

const SESSION: &str = "<R><Credentials><AccessKeyId>assumed</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
    <SessionToken>from-sts</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></R>";

#[derive(Default)]
struct State {
    /// The status and body of the next responses to uploads, which store nothing.
    refusals: VecDeque<(u16, &'static str)>,
    stored: Vec<(String, HeaderMap, Bytes)>,
    token_requests: Vec<Bytes>,
}

struct Store {
    state: Arc<Mutex<State>>,
    endpoint: String,
    files: TempDir,
    _server: AbortOnDropHandle<()>,
}

async fn respond(state: Arc<Mutex<State>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let mut state = state.lock();
    let (status, text) = match head.method {
        Method::POST if head.uri.path() == "/sts" => {
            state.token_requests.push(body);
            (200, SESSION)
        }
        Method::POST => (200, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"),
        Method::PUT => state.refusals.pop_front().unwrap_or_else(|| {
            state.stored.push((head.uri.path().into(), head.headers, body));
            (200, "")
        }),
        _ => (200, ""),
    };
    Ok(Response::builder().status(status).header("etag", "\"1\"").header("location", "/page").body(text.into()).unwrap())
}

impl Store {
    /// Serves TLS with a certificate that `trusted` issues, or with `trusted` itself.
    async fn start(trusted: IsCa, issues: bool) -> Self {
        let (files, root_key, own_key) =
            (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let own = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let mut root = own.clone();
        root.is_ca = trusted;
        root.distinguished_name.push(rcgen::DnType::CommonName, "root");
        let root_certificate = root.self_signed(&root_key).unwrap();
        for (name, contents) in [("ca", root_certificate.pem().as_str()), ("key", "key\r\n"), ("token", "\u{feff}token-1\n")] {
            fs::write(files.path().join(name), contents).unwrap();
        }
        let (certificate, key) = match issues {
            true => (own.signed_by(&own_key, &Issuer::new(root, root_key)).unwrap(), own_key),
            false => (root_certificate, root_key),
        };
        let config = rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config =
            config.with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
        let (acceptor, listener) =
            (TlsAcceptor::from(Arc::new(config.unwrap())), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (state, endpoint) = (Arc::<Mutex<State>>::default(), format!("https://{}", listener.local_addr().unwrap()));
        let shared = state.clone();
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = acceptor.accept(stream).await else { continue };
                let state = shared.clone();
                let service = service_fn(move |request| respond(state.clone(), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { state, endpoint, files, _server: AbortOnDropHandle::new(server) }
    }

    async fn self_signed() -> Self {
        Self::start(IsCa::Ca(BasicConstraints::Unconstrained), false).await
    }

    fn file(&self, name: &str) -> Value {
        self.files.path().join(name).to_str().into()
    }

    /// An entry of the exports file. It has keys unless `entry` has a role.
    fn bucket(&self, mut entry: Value) -> Value {
        let mut defaults = json!({"url": "s3://lake", "endpoint": self.endpoint, "ca_file": self.file("ca"), "projects": ["*"]});
        if entry.get("role_arn").is_none() {
            defaults["access_key_id_file"] = self.file("key");
            defaults["secret_access_key_file"] = self.file("key");
        }
        defaults.as_object_mut().unwrap().append(entry.as_object_mut().unwrap());
        defaults
    }
}

fn export_to(bucket: &str) -> Value {
    json!({"cloudStorageConfig": {"bucket": bucket, "filenamePrefix": format!("{bucket}/"), "maxBytes": 1000}})
}

async fn only_a_stored_upload_is_acknowledged(backend: Backend) {
    let store = Store::self_signed().await;
    let site = Site::start_protected(backend, json!({"lake": store.bucket(json!({}))})).await;
    let topic = site.api.create_topic("orders").await;
    site.create("export", &topic, export_to("lake")).await.success();
    let denied = "<Error><Code>SignatureDoesNotMatch</Code><Message>for operators</Message><Request>for nobody</Request></Error>";
    for (round, refusal) in
        [(303, ""), (307, ""), (202, ""), (200, "<h1>Maintenance</h1>"), (403, denied)].into_iter().enumerate()
    {
        store.state.lock().refusals = [refusal; 1000].into();
        site.api.publish(&topic, [filling("one")]).await;
        eventually("the export pauses", SOON, async || {
            site.diagnosis("export").await["findings"].to_string().contains(&format!("returned {}", refusal.0))
        })
        .await;
        let diagnosis = site.diagnosis("export").await.to_string();
        assert_eq!((diagnosis.contains("for operators"), diagnosis.contains("for nobody")), (refusal.0 == 403, false));
        store.state.lock().refusals.clear();
        site.wait_until_drained("export").await;
        site.wait_for_state("export", "ACTIVE").await;
        assert_eq!(store.state.lock().stored.len(), round + 1);
    }
    assert!(!site.log().contains("for operators"));
    for (path, headers, body) in &store.state.lock().stored {
        assert_eq!(headers["content-md5"], STANDARD.encode(Md5::digest(body)), "Object Lock requires it");
        assert_eq!(path.rsplit_once('_').unwrap().1.len(), 16, "{path}");
    }
}

async fn credentials_and_encryption_come_from_the_file(backend: Backend) {
    let store = Store::self_signed().await;
    let customer_key = STANDARD.encode([7; 32]);
    fs::write(store.files.path().join("customer"), &customer_key).unwrap();
    let role = json!({"web_identity_token_file": store.file("token"), "role_arn": "arn:r", "sts_endpoint": format!("{}/sts", store.endpoint)});
    let kms = json!({"server_side_encryption": "aws:kms:dsse", "kms_key_id": "alias/k"});
    let cases = [
        ("session", json!({"session_token_file": store.file("token")}), "x-amz-security-token", "token-1"),
        ("role", role, "x-amz-security-token", "from-sts"),
        ("aes", json!({"server_side_encryption": "AES256"}), "x-amz-server-side-encryption", "AES256"),
        ("dsse", kms.clone(), "x-amz-server-side-encryption", "aws:kms:dsse"),
        ("kms", kms, "x-amz-server-side-encryption-aws-kms-key-id", "alias/k"),
        ("own", json!({"customer_key_file": store.file("customer")}), "x-amz-server-side-encryption-customer-key", &customer_key),
    ];
    let buckets = cases.iter().map(|(name, entry, ..)| (*name, store.bucket(entry.clone()))).collect();
    let site = Site::start_protected(backend, buckets).await;
    let topic = site.api.create_topic("orders").await;
    for (name, ..) in &cases {
        site.create(name, &topic, export_to(name)).await.success();
    }
    site.api.publish(&topic, [filling("one")]).await;
    eventually("every bucket has the file", SOON, async || store.state.lock().stored.len() == cases.len()).await;
    let state = store.state.lock();
    for (name, _, header, value) in &cases {
        let (_, headers, _) = state.stored.iter().find(|(path, ..)| path.starts_with(&format!("/lake/{name}/"))).unwrap();
        assert_eq!(headers[*header], *value, "{name}");
        assert!(headers["authorization"].to_str().unwrap().contains(header), "{name}: the header is signed");
    }
    let [request] = &state.token_requests[..] else { panic!("{:?}", state.token_requests) };
    assert!(request.ends_with(b"RoleArn=arn%3Ar&RoleSessionName=landline&WebIdentityToken=token-1"), "{request:?}");
}

async fn the_ca_file_follows_libpq(backend: Backend) {
    let ca = || IsCa::Ca(BasicConstraints::Unconstrained);
    let (issued, pinned, forged) = (
        Store::start(ca(), true).await,
        Store::start(IsCa::ExplicitNoCa, false).await,
        Store::start(IsCa::ExplicitNoCa, true).await,
    );
    let buckets = json!({
        "issued": issued.bucket(json!({})),
        "pinned": pinned.bucket(json!({})),
        "forged": forged.bucket(json!({})),
        "unknown": issued.bucket(json!({"ca_file": pinned.file("ca")})),
        "misnamed": issued.bucket(json!({"endpoint": issued.endpoint.replace("127.0.0.1", "localhost")})),
    });
    let site = Site::start_protected(backend, buckets).await;
    let topic = site.api.create_topic("orders").await;
    for (name, status) in [("issued", 200), ("pinned", 200), ("forged", 400), ("unknown", 400), ("misnamed", 400)] {
        assert_eq!(site.create(name, &topic, export_to(name)).await.status, status, "{name}: {}", site.log());
    }
    for cause in ["is not a CA", "UnknownIssuer", "is not valid for name localhost"] {
        assert!(site.log().contains(cause), "{cause}: {}", site.log());
    }
}
