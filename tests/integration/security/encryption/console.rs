//! What the console stores about encrypted messages. `tests/system/console/test_encryption.py` tests what it shows.

use reqwest::{Client, Response, StatusCode, redirect::Policy};

use super::{
    SECRET,
    site::{Site, create_topic},
};
use crate::{
    fixture::{
        Backend,
        encryption::{KEY, Keys},
    },
    for_every_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_redrive_does_not_store_its_search
);

/// A session on the first node's console.
struct Browser {
    http: Client,
    url: String,
    cookie: String,
}

impl Browser {
    async fn sign_in(site: &Site) -> Self {
        let http = Client::builder().redirect(Policy::none()).build().unwrap();
        let mut browser = Self { http, url: format!("http://{}", site.fixture.admins[0]), cookie: String::new() };

        let response = browser.post("/login", &[("password", "correct horse battery")]).await;
        response.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().clone_into(&mut browser.cookie);
        browser
    }

    async fn get(&self, path: &str) -> String {
        self.http.get(format!("{}{path}", self.url)).header("cookie", &self.cookie).send().await.unwrap().text().await.unwrap()
    }

    async fn post(&self, path: &str, form: &[(&str, &str)]) -> Response {
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        self.http.post(format!("{}{path}", self.url)).header("cookie", &self.cookie).body(body).send().await.unwrap()
    }
}

async fn a_redrive_does_not_store_its_search(backend: Backend) {
    let site = Site::start(backend, &Keys::one().by_default(KEY), &[]).await;
    let api = site.fixture.api().await;
    let (destination, received) = api.pair().await;
    let dead = create_topic(&api, "dead", KEY).await;
    api.create_subscription("review", &dead).await;
    api.publish_texts(&dead, &[SECRET, "other"]).await;

    let (browser, path) = (Browser::sign_in(&site).await, format!("/subscriptions/{}/review", api.project));
    let page = browser.get(&format!("{path}/messages?q={SECRET}")).await;
    let csrf = page.split(r#"name="csrf" value=""#).nth(1).unwrap().split('"').next().unwrap();
    let form = [
        ("csrf", csrf),
        ("once", "token"),
        ("q", SECRET),
        ("scope", "filtered"),
        ("to", "topic"),
        ("topic", destination.as_str()),
        ("confirmed", "1"),
    ];

    for notice in ["Moved 1 message.", "already submitted. Moved 1 message."] {
        let response = browser.post(&format!("{path}/redrive"), &form).await;
        assert_eq!(response.status(), StatusCode::SEE_OTHER);
        let next = response.headers()["location"].to_str().unwrap();
        assert!(next.starts_with(&format!("{path}/messages?q={SECRET}")), "{next}");
        assert!(browser.get(next).await.contains(notice));
    }
    assert_eq!(site.peek(&received).len(), 1);
    assert!(!site.stores(SECRET));
}
