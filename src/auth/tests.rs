#![allow(clippy::unwrap_used)]

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use super::*;
use crate::{broker::embedded::Embedded, connector::Connector};

const EMAIL: &str = "orders@shop.example";

struct Rig {
    file: KeyFile,
    key_id: String,
    authenticator: Authenticator,
}

fn rig() -> Rig {
    let (file, key) = KeyFile::create(EMAIL, "shop", "https://h/token").unwrap();
    let authenticator =
        Authenticator::new(&AuthConfig { mode: Some(Mode::Enforce), ..AuthConfig::default() }, "pubsub.shop:443").unwrap();
    let key_id = key.id.clone();
    authenticator.replace_keys(Registry { keys: vec![key] });
    authenticator.use_secrets(crate::connector::secret::Keyring::fixed(7), None);
    Rig { file, key_id, authenticator }
}

impl Rig {
    async fn check(&self, token: &str) -> Result<String, TokenError> {
        let header = format!("Bearer {token}");
        self.authenticator.identify(Some(header.as_bytes()), &Peer::default()).await.map(|caller| caller.to_string())
    }

    /// A token with claims of the test's own.
    fn sign(&self, change: Value) -> String {
        let mut claims = json!({"iss": EMAIL, "sub": EMAIL, "aud": "https://pubsub.googleapis.com/", "iat": jwt::now(), "exp": jwt::now() + 3600});
        for (name, value) in change.as_object().unwrap() {
            claims[name] = value.clone();
        }
        self.file.sign_claims(&claims).unwrap()
    }
}

#[tokio::test]
async fn a_token_that_the_holder_of_a_key_signed_names_that_holder() {
    let rig = rig();
    let scope = "https://www.googleapis.com/auth/cloud-platform https://www.googleapis.com/auth/pubsub";
    for claims in [
        json!({}),
        json!({"aud": "https://pubsub.googleapis.com/google.pubsub.v1.Publisher"}),
        json!({"aud": "https://us-east1-pubsub.googleapis.com/"}),
        json!({"aud": "https://pubsub.us-east1.rep.googleapis.com/"}),
        json!({"aud": "https://pubsub.shop:443/"}),
        json!({"aud": "https://pubsub.shop/google.pubsub.v1.Publisher"}),
        json!({"aud": ["https://other", "https://localhost:8085/"]}),
        json!({"aud": null, "scope": scope}),
        json!({"aud": "", "scope": scope}),
        json!({"sub": ""}),
    ] {
        assert_eq!(rig.check(&rig.sign(claims.clone())).await.as_deref(), Ok("serviceAccount:orders@shop.example"), "{claims}");
    }
}

#[tokio::test]
async fn a_token_that_is_old_foreign_or_for_others_is_refused_for_that() {
    let rig = rig();
    let now = jwt::now();
    for (claims, expected) in [
        (json!({"aud": "https://storage.googleapis.com/"}), TokenError::Audience),
        (json!({"aud": "https://storage.googleapis.com/", "scope": SCOPES[0]}), TokenError::Audience),
        (json!({"aud": "https://evil.example/pubsub.googleapis.com/"}), TokenError::Audience),
        (json!({"aud": "https://pubsub.shop:8443/"}), TokenError::Audience),
        (json!({"aud": "https://pubsub.googleapis.com.evil.example/"}), TokenError::Audience),
        (json!({"aud": null, "scope": "https://www.googleapis.com/auth/devstorage"}), TokenError::Audience),
        (json!({"aud": null}), TokenError::Audience),
        (json!({"iat": now - 7200, "exp": now - 3600}), TokenError::Expired),
        (json!({"iat": now + 600}), TokenError::NotYet),
        (json!({"exp": now + 86_400}), TokenError::Lifetime),
        (json!({"exp": null}), TokenError::Malformed),
        (json!({"iss": "other@shop.example", "sub": "other@shop.example"}), TokenError::Issuer),
        (json!({"sub": "other@shop.example"}), TokenError::Issuer),
    ] {
        assert_eq!(rig.check(&rig.sign(claims.clone())).await, Err(expected), "{claims}");
    }
    let mut unnamed = rig;
    unnamed.file.private_key_id.clear();
    assert!(unnamed.check(&unnamed.sign(json!({}))).await.is_ok(), "a token need not name its key");
    let rig = unnamed;
    let (stranger, _) = KeyFile::create(EMAIL, "shop", "https://h/token").unwrap();
    assert_eq!(rig.check(&stranger.sign("https://pubsub.googleapis.com/").unwrap()).await, Err(TokenError::UnknownKey));
}

#[tokio::test]
async fn a_token_whose_signature_is_missing_or_of_another_kind_is_refused() {
    let rig = rig();
    let good = rig.sign(json!({}));
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let claims = signed.split_once('.').unwrap().1;
    let header = |alg: &str| URL_SAFE_NO_PAD.encode(json!({"alg": alg, "kid": rig.key_id}).to_string());
    for alg in ["none", "HS256", "ES256", "RS1", ""] {
        for signature in ["", signature] {
            let token = format!("{}.{claims}.{signature}", header(alg));
            assert_eq!(rig.check(&token).await, Err(TokenError::Signature), "{alg}");
        }
    }
    for token in ["", ".", "..", "a.b.c", signed, &format!("{good}x"), &"a".repeat(100_000), "ll1.a.b"] {
        assert!(rig.check(token).await.is_err());
    }
    assert_eq!(rig.authenticator.identify(None, &Peer::default()).await, Err(TokenError::Missing));
    assert_eq!(rig.authenticator.identify(Some(b"Basic eA=="), &Peer::default()).await, Err(TokenError::Malformed));
}

#[tokio::test]
async fn a_key_that_is_taken_back_is_refused_where_it_was_known() {
    let rig = rig();
    let peer = Peer::default();
    let header = format!("Bearer {}", rig.sign(json!({})));
    let header = Some(header.as_bytes());
    assert!(rig.authenticator.known(header, &peer).is_none());
    let caller = rig.authenticator.identify(header, &peer).await.unwrap();
    assert_eq!(rig.authenticator.known(header, &peer), Some(caller.clone()));
    assert_eq!(rig.authenticator.check_key(&caller), Ok(()));
    let assertion = rig.sign(json!({"aud": "https://oauth2.googleapis.com/token"}));
    let (token, _) = rig.authenticator.exchange_assertion(&assertion).unwrap();

    rig.authenticator.replace_keys(Registry::default());
    assert!(rig.authenticator.known(header, &peer).is_none());
    assert_eq!(rig.authenticator.identify(header, &peer).await, Err(TokenError::UnknownKey));
    assert_eq!(rig.authenticator.check_key(&caller), Err(TokenError::KeyRevoked));
    assert_eq!(rig.check(&token).await, Err(TokenError::UnknownKey));
}

#[tokio::test]
async fn an_assertion_for_the_token_address_is_exchanged_and_no_other() {
    let rig = rig();
    for audience in ["https://oauth2.googleapis.com/token", "https://localhost:8085/token", "http://pubsub.shop:443/token"] {
        let (token, life) =
            rig.authenticator.exchange_assertion(&rig.sign(json!({"aud": audience, "scope": SCOPES[1]}))).unwrap();
        assert_eq!(life, 3600);
        assert_eq!(rig.check(&token).await.as_deref(), Ok("serviceAccount:orders@shop.example"));
    }
    for audience in ["https://pubsub.googleapis.com/", "https://evil.example/token", "https://oauth2.googleapis.com/tokens"] {
        assert_eq!(
            rig.authenticator.exchange_assertion(&rig.sign(json!({"aud": audience}))).unwrap_err(),
            TokenError::Audience,
            "{audience}"
        );
    }
}

#[tokio::test]
async fn audit_lets_everyone_pass_and_counts_those_without_credentials() {
    let options = AuthConfig { mode: Some(Mode::Audit), ..AuthConfig::default() };
    let authenticator = Authenticator::new(&options, "").unwrap();
    for header in [None, Some(&b"Bearer x"[..])] {
        assert!(authenticator.identify(header, &Peer::default()).await.unwrap().is_anonymous());
    }
    assert_eq!(authenticator.unauthenticated(), 2);
}

#[tokio::test]
async fn a_client_certificate_names_its_holder_unless_there_is_a_token() {
    let rig = rig();
    let peer = Peer::new(Some("orders"));
    assert_eq!(rig.authenticator.identify(None, &peer).await.unwrap().to_string(), "principal://tls/orders");
    let header = format!("Bearer {}", rig.sign(json!({})));
    let caller = rig.authenticator.identify(Some(header.as_bytes()), &peer).await.unwrap();
    assert_eq!(caller.to_string(), "serviceAccount:orders@shop.example");
    assert!(rig.authenticator.identify(Some(b"Bearer x"), &peer).await.is_err(), "a bad token is not passed over");
}

const ISSUER: &str = "https://idp.example/realms/shop";

struct Provider {
    pair: EcdsaKeyPair,
    folder: tempfile::TempDir,
}

impl Provider {
    fn new() -> Self {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        let provider = Self { pair, folder: tempfile::tempdir().unwrap() };
        provider.show("k1");
        provider
    }

    /// Publishes the key under an id.
    fn show(&self, id: &str) {
        let point = self.pair.public_key().as_ref();
        let part = |range: std::ops::Range<usize>| URL_SAFE_NO_PAD.encode(&point[range]);
        let key = json!({"kty": "EC", "crv": "P-256", "kid": id, "use": "sig", "x": part(1..33), "y": part(33..65)});
        std::fs::write(self.folder.path().join("keys.json"), json!({"keys": [key]}).to_string()).unwrap();
    }

    fn sign(&self, id: &str, change: Value) -> String {
        let now = jwt::now();
        let mut claims = json!({"iss": ISSUER, "sub": "1234", "aud": "landline", "iat": now, "exp": now + 300,
            "email": "ann@shop.example", "email_verified": true, "groups": ["dev"]});
        for (name, value) in change.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(json!({"alg": "ES256", "kid": id})), part(claims));
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }

    fn authenticator(&self) -> Authenticator {
        let keys = self.folder.path().join("keys.json").display().to_string();
        let options = AuthConfig {
            mode: Some(Mode::Enforce),
            issuers: vec![IssuerSpec { issuer: ISSUER.into(), keys: Some(keys) }],
            audiences: vec!["landline".into()],
            ..AuthConfig::default()
        };
        Authenticator::new(&options, "").unwrap()
    }
}

async fn members(authenticator: &Authenticator, token: &str) -> Result<Vec<String>, TokenError> {
    let header = format!("Bearer {token}");
    let caller = authenticator.identify(Some(header.as_bytes()), &Peer::default()).await?;
    Ok(caller.members().to_vec())
}

#[tokio::test]
async fn the_subject_of_a_provider_is_known_by_its_claims() {
    let provider = Provider::new();
    let authenticator = provider.authenticator();
    let all = [
        "principal://idp.example/realms/shop/subject/1234",
        "group:dev",
        "user:ann@shop.example",
        "domain:shop.example",
        "allAuthenticatedUsers",
        "allUsers",
    ];
    assert_eq!(members(&authenticator, &provider.sign("k1", json!({}))).await.unwrap(), all);
    let unverified = members(&authenticator, &provider.sign("k1", json!({"email_verified": false, "groups": []}))).await.unwrap();
    assert_eq!(unverified, [all[0], all[4], all[5]]);
    for (claims, expected) in [
        (json!({"aud": "other"}), TokenError::Audience),
        (json!({"aud": "https://pubsub.googleapis.com/"}), TokenError::Audience),
        (json!({"exp": 1}), TokenError::Expired),
        (json!({"sub": ""}), TokenError::Malformed),
        (json!({"iss": "https://other"}), TokenError::UnknownKey),
    ] {
        assert_eq!(members(&authenticator, &provider.sign("k1", claims.clone())).await, Err(expected), "{claims}");
    }
    let stranger = Provider::new();
    assert_eq!(members(&authenticator, &stranger.sign("k1", json!({}))).await, Err(TokenError::Signature));
}

#[tokio::test]
async fn an_unknown_key_of_a_provider_is_looked_for_once_and_then_not_for_a_while() {
    let provider = Provider::new();
    let authenticator = provider.authenticator();
    provider.show("k2");
    assert!(members(&authenticator, &provider.sign("k2", json!({}))).await.is_ok(), "fetched on the first call");
    provider.show("k3");
    let late = members(&authenticator, &provider.sign("k3", json!({}))).await;
    assert_eq!(late, Err(TokenError::UnknownKey), "made-up key ids are no load on the provider");
}

#[tokio::test]
async fn each_project_has_its_own_limits() {
    let connector = Connector::open(Embedded::memory(), Default::default()).await.unwrap();
    let mut per_second = ProjectLimits::default();
    *per_second.of_mut(crate::model::quota::Quota::RequestsPerSecond) = 2;
    let quotas = quotas::Quotas::new(per_second, connector);
    for project in ["a", "b"] {
        for _ in 0..2 {
            assert!(quotas.admit(project, Cost::Call).await.is_ok());
        }
        let Err(QuotaError::Exceeded(exceeded)) = quotas.admit(project, Cost::Call).await else { panic!("no limit") };
        assert_eq!(
            (exceeded.quota.setting(), exceeded.value, exceeded.project.as_str()),
            ("LIMIT_REQUESTS_PER_SECOND", 2, project)
        );
    }
}

#[tokio::test]
async fn optional_claims_are_accepted_in_every_shape_that_providers_send() {
    let provider = Provider::new();
    let authenticator = provider.authenticator();
    let (group, user) = ("group:dev", "user:ann@shop.example");
    for (claims, expected) in [
        (json!({"scope": ["openid", "email"]}), &[group, user][..]),
        (json!({"scope": null, "nbf": null}), &[group, user]),
        (json!({"groups": "dev"}), &[group, user]),
        (json!({"groups": "dev ops"}), &["group:dev ops", user]),
        (json!({"groups": ["dev", null, {"id": 1}]}), &[group, user]),
        (json!({"groups": null}), &[user]),
        (json!({"email": null}), &[group]),
        (json!({"email_verified": "true"}), &[group, user]),
        (json!({"email_verified": "false"}), &[group]),
        (json!({"email_verified": null}), &[group]),
    ] {
        let mut found = members(&authenticator, &provider.sign("k1", claims.clone())).await.unwrap();
        found.retain(|member| member.starts_with("group:") || member.starts_with("user:"));
        assert_eq!(found, expected, "{claims}");
    }
    let rig = rig();
    assert!(rig.check(&rig.sign(json!({"aud": null, "scope": ["openid", SCOPES[1]]}))).await.is_ok());
}

#[tokio::test]
async fn every_asymmetric_algorithm_verifies_and_only_under_its_own_name() {
    use aws_lc_rs::{rsa, signature as s};
    // Padded on purpose: some signers pad.
    let encode = |bytes: &[u8]| base64::engine::general_purpose::URL_SAFE.encode(bytes);
    let check = async |algorithm: &str, jwk: Value, sign: &dyn Fn(&[u8]) -> Vec<u8>| {
        let provider = Provider::new();
        std::fs::write(provider.folder.path().join("keys.json"), json!({"keys": [{"kid": 7}, jwk]}).to_string()).unwrap();
        let authenticator = provider.authenticator();
        let claims = json!({"iss": ISSUER, "sub": "1", "aud": "landline", "exp": jwt::now() + 300}).to_string();
        for named in [algorithm, "RS256", "PS512", "ES256", "ES512", "EdDSA", "HS256", "none"] {
            let signed = format!("{}.{}", encode(json!({"alg": named}).to_string().as_bytes()), encode(claims.as_bytes()));
            let error = members(&authenticator, &format!("{signed}.{}", encode(&sign(signed.as_bytes())))).await.err();
            assert_eq!(error, (named != algorithm).then_some(TokenError::Signature), "{algorithm} as {named}");
            let forged = format!("{signed}.{}", encode(&sign(b"other")));
            assert_eq!(members(&authenticator, &forged).await, Err(TokenError::Signature), "{algorithm} as {named}");
        }
    };
    let pair = rsa::KeyPair::generate(rsa::KeySize::Rsa2048).unwrap();
    let public = s::RsaPublicKeyComponents::<Vec<u8>>::from(pair.public_key());
    for (algorithm, padding) in [
        ("RS256", &s::RSA_PKCS1_SHA256),
        ("RS384", &s::RSA_PKCS1_SHA384),
        ("RS512", &s::RSA_PKCS1_SHA512),
        ("PS256", &s::RSA_PSS_SHA256),
        ("PS384", &s::RSA_PSS_SHA384),
        ("PS512", &s::RSA_PSS_SHA512),
    ] {
        let jwk = json!({"kty": "RSA", "n": encode(&[&[0][..], &public.n[..]].concat()), "e": encode(&public.e)});
        let sign = |message: &[u8]| {
            let mut signature = vec![0; 256];
            pair.sign(padding, &SystemRandom::new(), message, &mut signature).unwrap();
            signature
        };
        check(algorithm, jwk, &sign).await;
    }
    for (algorithm, curve, signing) in [
        ("ES256", "P-256", &s::ECDSA_P256_SHA256_FIXED_SIGNING),
        ("ES384", "P-384", &s::ECDSA_P384_SHA384_FIXED_SIGNING),
        ("ES512", "P-521", &s::ECDSA_P521_SHA512_FIXED_SIGNING),
    ] {
        let pair = EcdsaKeyPair::generate(signing).unwrap();
        let point = &pair.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let jwk = json!({"kty": "EC", "alg": algorithm, "crv": curve, "x": encode(x), "y": encode(y)});
        check(algorithm, jwk, &|message: &[u8]| pair.sign(&SystemRandom::new(), message).unwrap().as_ref().to_vec()).await;
    }
    let pair = s::Ed25519KeyPair::generate().unwrap();
    let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": encode(pair.public_key().as_ref())});
    check("EdDSA", jwk, &|message: &[u8]| pair.sign(message).as_ref().to_vec()).await;
}

#[tokio::test(start_paused = true)]
async fn cached_keys_outlast_an_outage_and_other_keys_are_retryable() {
    let provider = Provider::new();
    let authenticator = provider.authenticator();
    let error = async |id: &str| members(&authenticator, &provider.sign(id, json!({}))).await.err();
    assert_eq!(error("k1").await, None);
    std::fs::remove_file(provider.folder.path().join("keys.json")).unwrap();
    tokio::time::advance(std::time::Duration::from_secs(7200)).await;
    for _ in 0..3 {
        assert_eq!((error("k1").await, error("k2").await), (None, Some(TokenError::Provider)));
    }
    provider.show("k2");
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    assert_eq!((error("k2").await, error("k1").await), (None, Some(TokenError::UnknownKey)));
}

#[tokio::test]
async fn a_null_claim_counts_as_absent() {
    let provider = Provider::new();
    let named = |claim: &str| vec![(ISSUER.to_owned(), claim.to_owned())];
    let settings = ClaimSettings { email_claims: named("email"), groups_claims: named("a.b"), ..ClaimSettings::default() };
    let mappings = ClaimMappings::new(&[IssuerSpec { issuer: ISSUER.into(), keys: None }], &settings).unwrap();
    let authenticator = Authenticator { mappings, ..provider.authenticator() };

    let token = provider.sign("k1", json!({"email_verified": null, "iat": null, "a.b": null, "a": {"b": "ops"}}));
    assert_eq!(members(&authenticator, &token).await.unwrap()[1..3], ["group:ops", "user:ann@shop.example"]);
    assert_eq!(members(&authenticator, &provider.sign("k1", json!({"sub": null}))).await, Err(TokenError::Malformed));

    let rig = rig();
    assert!(rig.check(&rig.sign(json!({"sub": null}))).await.is_ok());
}

#[test]
fn a_null_field_of_a_key_counts_as_absent() {
    let mut key = json!(rig().file);
    for field in ["client_id", "token_uri", "universe_domain"] {
        key[field] = Value::Null;
    }
    assert!(serde_json::from_value::<KeyFile>(key).is_ok());

    let file = tempfile::NamedTempFile::new().unwrap();
    let jwk = json!({"kty": "RSA", "kid": "k", "n": URL_SAFE_NO_PAD.encode([0xff; 256]), "e": "AQAB", "d": null});
    std::fs::write(&file, jwk.to_string()).unwrap();
    assert_eq!(keys::import::read(file.path(), EMAIL, None, drop).unwrap().len(), 1);
}

#[tokio::test]
async fn a_long_lifetime_is_distinguished_from_clock_skew() {
    let rig = rig();
    let now = jwt::now();

    for (claims, expected) in [
        (json!({"exp": now + 7200}), "within one hour"),
        (json!({"iat": null, "exp": now + 7200}), "within one hour"),
        (json!({"iat": now + 3600, "exp": now + 7200}), "clock skew"),
    ] {
        let token = rig.sign(claims);
        assert!(rig.authenticator.check(&token, Api::PubSub).await.unwrap_err().to_string().contains(expected));
        assert!(rig.authenticator.exchange_assertion(&token).unwrap_err().to_string().contains(expected));
    }
}

#[tokio::test]
async fn an_expired_key_ends_its_tokens_and_streams() {
    let rig = rig();
    let expire_at = |time: u64| {
        let mut keys = rig.authenticator.keys();
        keys[0].expires = Some(time);
        rig.authenticator.replace_keys(Registry { keys });
    };
    let assertion = rig.sign(json!({"aud": "https://oauth2.googleapis.com/token"}));

    for token in [rig.sign(json!({})), rig.authenticator.exchange_assertion(&assertion).unwrap().0] {
        let end = jwt::now() + 600;
        expire_at(end);
        let caller = rig.authenticator.check(&token, Api::PubSub).await.unwrap();
        assert!(!caller.has_expired(end - 1) && caller.has_expired(end), "a connection must not cache it for longer");

        expire_at(jwt::now());
        assert_eq!(rig.authenticator.check(&token, Api::PubSub).await, Err(TokenError::KeyExpired));
        assert_eq!(rig.authenticator.check_key(&caller), Err(TokenError::KeyExpired));
    }
    assert_eq!(rig.authenticator.exchange_assertion(&assertion), Err(TokenError::KeyExpired));
}

#[tokio::test]
async fn an_id_token_must_be_for_this_client_and_this_sign_in() {
    let provider = Provider::new();
    let settings = sign_on::SignOnSettings {
        issuer: ISSUER.into(),
        client_id: "console".into(),
        console_url: "https://console.example".into(),
        ..Default::default()
    };
    let sign_on = sign_on::SignOn::new(settings, Arc::new(provider.authenticator())).unwrap();

    for (signer, claims, is_valid) in [
        (&provider, json!({"aud": "console", "nonce": "n"}), true),
        (&provider, json!({"aud": "console", "nonce": "other"}), false),
        (&provider, json!({"aud": "console"}), false),
        (&provider, json!({"aud": "landline", "nonce": "n"}), false),
        (&provider, json!({"aud": ["console", "other"], "azp": "other", "nonce": "n"}), false),
        (&provider, json!({"aud": "console", "nonce": "n", "exp": 1}), false),
        (&Provider::new(), json!({"aud": "console", "nonce": "n"}), false),
    ] {
        assert_eq!(sign_on.verify(&signer.sign("k1", claims.clone()), Some("n")).await.is_ok(), is_valid, "{claims}");
    }
}

#[test]
fn an_expiry_that_would_mean_never_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("keys.json");
    let load = |format: u32, field: &str, value: u64| {
        let public_key = "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n";
        let key = serde_json::json!({"id": "k", "email": "a@x", "created": 1, "public_key": public_key, field: value});
        std::fs::write(&path, serde_json::json!({"format": format, "keys": [key]}).to_string()).unwrap();
        Registry::load(&path).map(|registry| registry.keys[0].expires).map_err(|error| error.to_string())
    };

    assert_eq!(load(2, "expires", 1_800_000_000), Ok(Some(1_800_000_000)));
    assert!(load(2, "expiry", 1_800_000_000).unwrap_err().contains("unknown field `expiry`"));
    assert!(load(2, "expires", 1_800_000_000_000).unwrap_err().contains("must be in seconds"));
    assert!(load(3, "scope", 1).unwrap_err().contains("unsupported version"));
}
