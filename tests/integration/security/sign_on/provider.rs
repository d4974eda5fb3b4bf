//! An identity provider with one user. It takes the code as the nonce, sends `expires_in` as text and rotates refresh tokens.

use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::{
    rsa::{KeyPair, KeySize},
    signature::{KeyPair as _, RsaPublicKeyComponents},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::sync::RwLock;

use super::parameters;

/// The start of every refresh token.
pub const REFRESH_TOKEN: &str = "secret-refresh-token";

pub struct State {
    pub claims: Value,
    pub user_info: Value,
    /// Of the access token.
    pub lifetime_seconds: u64,
    pub issues_refresh_tokens: bool,
    pub renews_id_tokens: bool,
    /// The status and the error of the token and UserInfo endpoints.
    pub error: Option<(u16, &'static str)>,
    pub user_info_status: u16,
    pub id_token_seconds: u64,
    pub refreshes: usize,
    /// The only valid refresh token ends with this.
    serial: usize,
    key: KeyPair,
}

#[derive(Clone)]
pub struct Provider {
    pub url: String,
    /// While this is locked, requests take effect but get no response.
    pub responses: Arc<RwLock<()>>,
    state: Arc<Mutex<State>>,
}

impl Provider {
    pub async fn start(claims: Value, user_info: Value) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let state = State {
            claims,
            user_info,
            lifetime_seconds: 3599,
            issues_refresh_tokens: true,
            renews_id_tokens: true,
            error: None,
            user_info_status: 200,
            id_token_seconds: 600,
            refreshes: 0,
            serial: 0,
            key: KeyPair::generate(KeySize::Rsa2048).unwrap(),
        };
        let url = format!("http://{}", listener.local_addr().unwrap());
        let provider = Self { url, responses: Arc::default(), state: Arc::new(Mutex::new(state)) };

        let served = provider.clone();
        let service = service_fn(move |request| served.clone().serve(request));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        provider
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    async fn serve(self, request: http::Request<Incoming>) -> http::Result<http::Response<String>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let (status, body) = self.respond(&head, &String::from_utf8_lossy(&body));

        if head.uri.path() == "/token" {
            drop(self.responses.read().await);
        }
        http::Response::builder().status(status).header("content-type", "application/json").body(body.to_string())
    }

    fn respond(&self, head: &http::request::Parts, form: &str) -> (u16, Value) {
        let mut state = self.state();
        match (head.uri.path(), state.error) {
            ("/token" | "/userinfo", Some((status, error))) => (status, json!({"error": error, "error_description": form})),
            ("/token", None) => state.issue(&self.url, form),
            ("/userinfo", None) if head.headers["authorization"] == "Bearer access" => {
                (state.user_info_status, state.user_info.clone())
            }
            // Serves as both the discovery document and the key set.
            _ => {
                let modulus = URL_SAFE_NO_PAD.encode(RsaPublicKeyComponents::<Vec<u8>>::from(state.key.public_key()).n);
                let keys = json!([{"kty": "RSA", "n": modulus, "e": "AQAB"}]);
                let mut document = json!({"issuer": self.url, "jwks_uri": self.url, "keys": keys});
                for name in ["authorization", "token", "userinfo"] {
                    document[format!("{name}_endpoint")] = format!("{}/{name}", self.url).into();
                }
                (200, document)
            }
        }
    }
}

impl State {
    fn issue(&mut self, issuer: &str, form: &str) -> (u16, Value) {
        let form = parameters(&format!("http://form/?{form}"));
        if let Some(token) = form.get("refresh_token") {
            if *token != format!("{REFRESH_TOKEN}-{}", self.serial) {
                return (400, json!({"error": "invalid_grant"}));
            }
            self.refreshes += 1;
        }

        let mut response = json!({"token_type": "Bearer", "access_token": "access"});
        response["expires_in"] = self.lifetime_seconds.to_string().into();
        if self.issues_refresh_tokens {
            self.serial += 1;
            response["refresh_token"] = format!("{REFRESH_TOKEN}-{}", self.serial).into();
        }

        if self.renews_id_tokens || form.contains_key("code") {
            let mut claims = json!({"iss": issuer, "sub": "ann", "aud": "console", "exp": crate::fixture::keys::now() + self.id_token_seconds});
            claims["nonce"] = json!(form.get("code"));
            claims.as_object_mut().unwrap().extend(self.claims.as_object().unwrap().clone());
            response["id_token"] = crate::fixture::keys::sign(&self.key, &claims).into();
        }
        (200, response)
    }
}
