//! Single sign-on with a provider that behaves as Okta, Entra ID and Keycloak do.

mod provider;

use std::{collections::HashMap, fs};

use futures::future::join_all;
use reqwest::{Method, RequestBuilder, Response, Url};
use serde_json::{Value, json};

use self::provider::{Provider, REFRESH_TOKEN};
use super::site::{Site, send};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend, for_redis, for_two_nodes,
};

for_every_backend!(
    #[before_commit(Embedded)]
    an_administrator_lists_sessions_and_ends_one
);
for_two_nodes!(
    #[before_commit()]
    a_session_follows_its_user_on_every_node,
    a_stopping_node_stores_the_new_refresh_token,
);
for_redis!(
    #[before_commit()]
    the_new_refresh_token_is_stored_after_a_broker_outage
);
for_one_backend!(
    user_info_completes_the_token_of_the_same_subject,
    a_user_in_many_groups_can_send_forms_through_a_proxy,
    each_tab_completes_its_own_sign_in,
    user_info_renews_a_session_without_a_new_id_token,
    a_failing_provider_ends_no_session,
    a_new_id_token_applies_although_user_info_fails,
    groups_that_are_not_renewed_begin_the_grace_period,
    a_slow_provider_blocks_no_session_and_loses_no_token,
    a_user_can_see_why_they_have_no_access,
);

const CONSOLE_URL: &str = "https://console.example";
const TOPIC: &str = "/topics/p1/orders";

/// Starts a provider and a node that trusts it.
async fn start(backend: Backend, claims: Value, user_info: Value) -> (Site, Provider) {
    let provider = Provider::start(claims, user_info).await;
    let settings = [
        ("AUDIT_TOPIC", "projects/ops/topics/audit"),
        ("AUTH_ADMINS", "user:ann@shop.example,group:operators"),
        ("AUTH_AUDIENCES", "landline"),
        ("AUTH_OIDC_ISSUERS", provider.url.as_str()),
        ("CONSOLE_OIDC_ISSUER", provider.url.as_str()),
        ("CONSOLE_OIDC_CLIENT_ID", "console"),
        ("CONSOLE_URL", CONSOLE_URL),
    ];
    (Site::start(backend, &settings).await, provider)
}

/// The same with an administrator whose tokens last for a second.
async fn start_short_lived(backend: Backend) -> (Site, Provider) {
    let (site, provider) = start(backend, json!({"groups": ["operators"]}), json!({"sub": "ann"})).await;
    provider.state().lifetime_seconds = 1;
    (site, provider)
}

fn log(site: &Site) -> String {
    site.fixture.nodes.iter().map(|node| fs::read_to_string(&node.spec.log).unwrap()).collect()
}

fn parameters(url: &str) -> HashMap<String, String> {
    Url::parse(url).unwrap().query_pairs().into_owned().collect()
}

struct Browser<'s> {
    site: &'s Site,
    cookies: HashMap<String, String>,
}

impl<'s> Browser<'s> {
    fn new(site: &'s Site) -> Self {
        Self { site, cookies: HashMap::new() }
    }

    async fn signed_in(site: &'s Site) -> Self {
        let mut browser = Self::new(site);
        let callback = browser.begin("/").await;
        browser.redirect(&callback).await;
        browser
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.request_to(method, &format!("{}{path}", self.site.admin))
    }

    fn request_to(&self, method: Method, url: &str) -> RequestBuilder {
        let cookies: Vec<_> = self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        self.site.request("anonymous", method, url).header("cookie", cookies.join("; ")).header("accept", "text/html")
    }

    async fn status(&self, path: &str) -> u16 {
        send(self.request(Method::GET, path)).await.0
    }

    async fn page(&self, path: &str) -> String {
        send(self.request(Method::GET, path)).await.1
    }

    /// A form's body.
    async fn csrf(&self) -> String {
        let page = self.page("/account").await;
        format!("csrf={}", page.split("name=\"csrf\" value=\"").nth(1).unwrap().split('"').next().unwrap())
    }

    async fn get(&mut self, path: &str) -> Response {
        let response = self.request(Method::GET, path).send().await.unwrap();
        for cookie in response.headers().get_all("set-cookie") {
            let (name, value) = cookie.to_str().unwrap().split(';').next().unwrap().split_once('=').unwrap();
            self.cookies.insert(name.into(), value.into());
        }
        self.cookies.retain(|_, value| !value.is_empty());
        response
    }

    async fn redirect(&mut self, path: &str) -> String {
        let response = self.get(path).await;
        match response.headers().get("location") {
            Some(location) => location.to_str().unwrap().to_owned(),
            None => panic!("{path}: {}", response.text().await.unwrap()),
        }
    }

    /// Returns the path that the provider redirects to.
    async fn begin(&mut self, next: &str) -> String {
        let asked = parameters(&self.redirect(&format!("/login/start?next={next}")).await);
        format!("/login/callback?code={}&state={}", asked["nonce"], asked["state"])
    }
}

async fn user_info_completes_the_token_of_the_same_subject(backend: Backend) {
    let (site, provider) = start(backend, json!({}), json!({})).await;
    let email = json!({"email": "ann@shop.example"});
    for (claims, user_info, expected) in [
        (email.clone(), json!({"sub": "ann", "email": "ann@shop.example", "email_verified": true}), 200),
        (json!({}), json!({"sub": "ann", "groups": ["operators"]}), 200),
        (json!({"groups": null}), json!({"sub": "ann", "groups": ["operators"]}), 200),
        (json!({}), json!({"sub": "bob", "groups": ["operators"]}), 403),
        (email, json!({"sub": "ann", "email": "ann@home.example", "email_verified": true}), 403),
        (json!({"preferred_username": "ann@shop.example"}), json!({"sub": "ann"}), 403),
    ] {
        provider.state().claims = claims.clone();
        provider.state().user_info = user_info.clone();
        assert_eq!(Browser::signed_in(&site).await.status(TOPIC).await, expected, "{claims} {user_info}");
    }
}

async fn a_user_in_many_groups_can_send_forms_through_a_proxy(backend: Backend) {
    let groups: Vec<_> = (0..300).map(|number| format!("/corp/{number:060}")).chain(["operators".into()]).collect();
    let (site, _provider) = start(backend, json!({"groups": groups}), json!({"sub": "ann"})).await;
    let browser = Browser::signed_in(&site).await;

    // The Host header is the node's address, as with nginx's defaults.
    for (origin, expected) in [("https://other.example", 403), (CONSOLE_URL, 303)] {
        let request = browser.request(Method::POST, "/subscriptions/p1/billing/pause").header("origin", origin);
        assert_eq!(send(request.body(browser.csrf().await)).await.0, expected, "{origin}");
    }
    assert!(browser.page("/subscriptions/p1/billing").await.contains("Resume delivery"));
}

async fn each_tab_completes_its_own_sign_in(backend: Backend) {
    let (site, _provider) = start(backend, json!({"groups": ["operators"]}), json!({"sub": "ann"})).await;
    let mut browser = Browser::new(&site);
    let first = browser.begin("/topics").await;
    let second = browser.begin("/snapshots").await;
    assert_eq!(browser.get(&format!("{first}x")).await.status().as_u16(), 401);

    assert_eq!(browser.redirect(&first).await, "/topics");
    let first_form = browser.csrf().await;
    assert_eq!(browser.redirect(&second).await, "/snapshots");
    assert_eq!(browser.csrf().await, first_form);
    assert_eq!(site.json("password", "/sessions").await["sessions"].as_array().unwrap().len(), 1);

    // The back button.
    assert_eq!(browser.redirect(&second).await, "/snapshots");

    for _ in 0..50 {
        browser.begin("/topics").await;
    }
    assert!(browser.cookies.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() < 6000);
}

async fn a_session_follows_its_user_on_every_node(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    let browser = Browser::signed_in(&site).await;
    let form = browser.csrf().await;

    // The provider rejects a refresh token that is used twice.
    let statuses = async || {
        let urls = site.fixture.admins.iter().cycle().take(4).map(|admin| format!("http://{admin}/api/v1/nodes"));
        join_all(urls.map(|url| send(browser.request_to(Method::GET, &url)))).await.into_iter().map(|(status, _)| status)
    };
    eventually("two renewals", SOON, async || {
        assert_eq!(statuses().await.collect::<Vec<_>>(), [200; 4]);
        provider.state().refreshes >= 2
    })
    .await;

    provider.state().claims = json!({});
    eventually("the loss of the group", SOON, async || statuses().await.all(|status| status == 403)).await;
    provider.state().error = Some((400, "invalid_grant"));
    eventually("the end of the session", SOON, async || statuses().await.all(|status| status == 401)).await;

    let response = browser.request(Method::POST, "/subscriptions/p1/billing/pause").body(form).send().await.unwrap();
    let location = response.headers()["location"].to_str().unwrap();
    assert_eq!(location, "/login?unsent=1&next=%2Fsubscriptions%2Fp1%2Fbilling");

    let page = browser.page(location).await;
    assert!(page.contains("Nothing was changed"), "{page}");
    for text in [page, log(&site)] {
        assert!(text.contains("invalid_grant") && !text.contains(REFRESH_TOKEN), "{text}");
    }
}

async fn user_info_renews_a_session_without_a_new_id_token(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    // The last is Dex's response to a revoked refresh token.
    for (issues_refresh_tokens, revoked) in
        [(false, (401, "invalid_grant")), (true, (401, "invalid_grant")), (true, (400, "invalid_request"))]
    {
        provider.state().error = None;
        provider.state().issues_refresh_tokens = issues_refresh_tokens;
        provider.state().renews_id_tokens = false;
        provider.state().user_info = json!({"sub": "ann", "groups": ["operators"]});
        let browser = Browser::signed_in(&site).await;
        assert_eq!(browser.status(TOPIC).await, 200);

        // Keycloak omits an empty list.
        provider.state().user_info = json!({"sub": "ann"});
        eventually("the loss of the group", SOON, async || browser.status(TOPIC).await == 403).await;
        provider.state().error = Some(revoked);
        eventually("the end of the session", SOON, async || browser.status(TOPIC).await == 303).await;
    }
}

async fn a_failing_provider_ends_no_session(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    for (status, error, cause) in [
        (503, "invalid_grant", "HTTP status 503"),
        (500, "invalid_request", "HTTP status 500"),
        (429, "slow_down", "HTTP status 429"),
        (401, "invalid_client", "invalid_client"),
    ] {
        provider.state().error = None;
        let browser = Browser::signed_in(&site).await;

        provider.state().error = Some((status, error));
        eventually(cause, SOON, async || browser.page("/account").await.contains(cause)).await;
        assert_eq!(browser.status(TOPIC).await, 200);
        assert!(log(&site).contains(cause));
    }
}

async fn a_new_id_token_applies_although_user_info_fails(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    for status in [403, 429] {
        provider.state().claims = json!({"groups": ["operators"]});
        provider.state().user_info_status = 200;
        let browser = Browser::signed_in(&site).await;

        provider.state().claims = json!({});
        provider.state().user_info_status = status;
        eventually("the loss of the group", SOON, async || browser.status(TOPIC).await == 403).await;
    }
}

async fn groups_that_are_not_renewed_begin_the_grace_period(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    provider.state().renews_id_tokens = false;
    provider.state().id_token_seconds = 2;
    let browser = Browser::signed_in(&site).await;

    eventually("the cause", SOON, async || browser.page("/account").await.contains("does not renew it")).await;
    assert_eq!(browser.status(TOPIC).await, 200);
}

async fn a_slow_provider_blocks_no_session_and_loses_no_token(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    let browser = Browser::signed_in(&site).await;
    let renewals = async |count| {
        assert_eq!(browser.status("/account").await, 200);
        provider.state().refreshes >= count
    };

    let hang = provider.responses.write().await;
    eventually("a renewal that hangs", SOON, async || renewals(1).await).await;
    drop(hang);
    eventually("a renewal with the new refresh token", SOON, async || renewals(2).await).await;
}

async fn a_stopping_node_stores_the_new_refresh_token(backend: Backend) {
    let (site, provider) = start_short_lived(backend).await;
    let browser = Browser::signed_in(&site).await;
    let renewals = async |node: usize, count| {
        let url = format!("http://{}/account", site.fixture.admins[node]);
        assert_eq!(send(browser.request_to(Method::GET, &url)).await.0, 200);
        provider.state().refreshes >= count
    };

    let hang = provider.responses.write().await;
    eventually("a renewal that hangs", SOON, async || renewals(0, 1).await).await;
    site.fixture.nodes[0].terminate();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    drop(hang);
    eventually("a renewal with the new refresh token", SOON, async || renewals(1, 2).await).await;
}

async fn the_new_refresh_token_is_stored_after_a_broker_outage(backend: Backend) {
    let (mut site, provider) = start_short_lived(backend).await;
    let cookies = Browser::signed_in(&site).await.cookies;
    let renewals = async |site: &Site, count| {
        let status = Browser { site, cookies: cookies.clone() }.status("/account").await;
        status == 200 && provider.state().refreshes >= count
    };

    let hang = provider.responses.write().await;
    eventually("a renewal that hangs", SOON, async || renewals(&site, 1).await).await;
    site.fixture.redis.as_mut().unwrap().kill();
    drop(hang);

    // Longer than a single call waits for the broker to return.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    site.fixture.redis.as_mut().unwrap().restart();
    eventually("a renewal with the new refresh token", SOON, async || renewals(&site, 2).await).await;
}

async fn an_administrator_lists_sessions_and_ends_one(backend: Backend) {
    let (site, provider) = start(backend, json!({"name": "<Ann>"}), json!({"sub": "ann"})).await;
    let user = Browser::signed_in(&site).await;
    let listed = site.json("password", "/sessions").await["sessions"][0].take();
    assert_eq!(listed["display_name"], "<Ann>");

    provider.state().claims = json!({"groups": ["operators"], "preferred_username": "veronica"});
    let administrator = Browser::signed_in(&site).await;
    let end = format!("/sessions/{}/end", listed["id"].as_str().unwrap());
    let page = administrator.page("/sessions").await;
    assert!(page.contains(&end) && !page.contains("<Ann>"), "{page}");

    for (browser, expected) in [(&user, 403), (&administrator, 303), (&administrator, 404)] {
        assert_eq!(send(browser.request(Method::POST, &end).body(browser.csrf().await)).await.0, expected);
    }
    assert_eq!(user.status("/").await, 303);
    assert!(user.page("/login").await.contains("an administrator ended it"));

    let records = async || administrator.page("/activity?caller=Veronica&method=EndSession").await;
    eventually("the record", SOON, async || {
        records().await.contains("<td class=\"long\">veronica <small><span title=\"principal://")
    })
    .await;

    let id = site.json("password", "/sessions").await["sessions"][0]["id"].take();
    let url = format!("{}/api/v1/sessions/{}", site.admin, id.as_str().unwrap());
    assert_eq!(send(site.request("password", Method::DELETE, &url)).await.0, 200);
    assert_eq!(site.json("password", "/sessions").await, json!({"sessions": []}));
}

async fn a_user_can_see_why_they_have_no_access(backend: Backend) {
    let (site, provider) = start(backend, json!({}), json!({"sub": "ann"})).await;
    for (claims, expected) in [
        (json!({"groups": ["/operators"]}), "/operators"),
        (json!({"_claim_names": {"groups": "src1"}}), "left out the groups"),
        (json!({"email": "ann@shop.example"}), "no verified email address"),
    ] {
        provider.state().claims = claims;
        let browser = Browser::signed_in(&site).await;
        for text in [browser.page("/").await, browser.page("/account").await, log(&site)] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    provider.state().claims = json!({"groups": ["operators"]});
    assert!(Browser::signed_in(&site).await.page("/account").await.contains("roles/pubsub.admin"));

    provider.state().error = Some((401, "unauthorized_client"));
    let mut browser = Browser::new(&site);
    let callback = browser.begin("/snapshots").await;
    let page = browser.page(&callback).await;
    assert!(page.contains("unauthorized_client") && page.contains("next=%2Fsnapshots"), "{page}");
    assert!(log(&site).contains("unauthorized_client"));
}
