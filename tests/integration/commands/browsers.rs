//! What web pages and proxies can do with a local node. `tests/system/console` makes such requests in a real browser.

use crate::{
    fixture::{Backend, Fixture, message::texts},
    for_one_backend,
};

for_one_backend!(a_foreign_page_changes_nothing, a_loopback_node_accepts_only_names_that_cannot_be_rebound);

async fn status(fixture: &Fixture, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> u16 {
    let url = format!("http://127.0.0.1:{}{path}", fixture.nodes[0].address.port());
    let request = reqwest::Client::new().request(method.parse().unwrap(), url).body(body.to_owned());
    headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).send().await.unwrap().status().as_u16()
}

async fn a_foreign_page_changes_nothing(backend: Backend) {
    // As in a container, where the host name is not checked.
    let settings = [("BIND", "0.0.0.0"), ("AUTH", "off"), ("CORS_ORIGINS", "https://app.example")];
    for settings in [&settings[..], &settings[2..]] {
        let fixture = Fixture::start_with(backend, settings).await;
        let api = fixture.api().await;
        let (topic, subscription) = api.pair().await;
        let publish = async |headers: &[(&str, &str)], data: &str| {
            status(
                &fixture,
                "POST",
                &format!("/v1/{topic}:publish"),
                headers,
                &format!(r#"{{"messages":[{{"data":"{data}"}}]}}"#),
            )
            .await
        };
        api.publish_texts(&topic, &["ok"]).await;
        for headers in [
            &[("origin", "https://other.example"), ("content-type", "text/plain")][..],
            &[("origin", "null")],
            &[("origin", "http://localhost:3000")],
            &[("origin", "http://rebound.example:8085"), ("host", "rebound.example:8085"), ("x-forwarded-for", "127.0.0.1")],
        ] {
            assert_eq!(publish(headers, "YmFk").await, 403, "{headers:?}");
            let purge = r#"{"time":"2100-01-01T00:00:00Z"}"#;
            assert_eq!(status(&fixture, "POST", &format!("/v1/{subscription}:seek"), headers, purge).await, 403, "{headers:?}");
            assert_eq!(status(&fixture, "DELETE", &format!("/v1/{topic}"), headers, "").await, 403, "{headers:?}");
        }
        for headers in [
            &[("origin", "https://app.example")][..],
            // A proxy serves the page and the API, and keeps or rewrites the host.
            &[("origin", "http://localhost:3000"), ("host", "localhost:3000")],
            &[("origin", "https://shop.example"), ("sec-fetch-site", "same-origin")],
        ] {
            assert_eq!(publish(headers, "b2s=").await, 200, "{headers:?}");
        }
        assert_eq!(texts(&api.pull(&subscription, 4).await), ["ok"; 4]);
        assert!(api.pull_now(&subscription, 10).await.is_empty());
    }
}

async fn a_loopback_node_accepts_only_names_that_cannot_be_rebound(backend: Backend) {
    let list = async |fixture: &Fixture, host| status(fixture, "GET", "/v1/projects/shop/topics", &[("host", host)], "").await;
    let local = Fixture::start_with(backend, &[("ADVERTISED_ENDPOINT", "Pubsub.Shop.Example:443")]).await;
    for host in [
        "localhost:1",
        "[::1]:1",
        "192.0.2.1",
        "pubsub_emulator:8085",
        "host.docker.internal:8085",
        "landline.default.svc.cluster.local.",
        "pubsub.shop.example",
    ] {
        assert_eq!(list(&local, host).await, 200, "{host}");
    }
    for host in ["rebound.example:8085", "localhost.rebound.example", "127.0.0.1.rebound.example", "rebound.notlocal"] {
        assert_eq!(list(&local, host).await, 403, "{host}");
    }
    assert_eq!(status(&local, "GET", "/", &[("host", "probe.example")], "").await, 200);
    let public = Fixture::start_with(backend, &[("BIND", "0.0.0.0"), ("AUTH", "off")]).await;
    assert_eq!(list(&public, "pubsub.other.example").await, 200);
}
