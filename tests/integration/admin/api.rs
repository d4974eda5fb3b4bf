//! Authentication, invalid input and the options that the commands share.

use super::*;
use crate::for_one_backend;

for_one_backend!(requests_need_the_password_or_a_session, invalid_requests_are_explained, commands_explain_what_is_wrong);

async fn requests_need_the_password_or_a_session(backend: Backend) {
    let site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;
    for route in ["diagnosis", "consumers", "messages", "tail", "redrive"] {
        let response = site.send(if route == "redrive" { "POST" } else { "GET" }, &path(&subscription, route), &[], "").await;
        assert!(response.status == 401 && response.json()["error"].is_string(), "{route}");
    }
    let login = site.send("POST", "/login", &[], &format!("password={PASSWORD}")).await;
    let cookie = ("cookie", login.headers["set-cookie"].to_str().unwrap().split(';').next().unwrap());
    let page = site.send("GET", "/", &[cookie], "").await.body;
    let token = str::from_utf8(&page).unwrap().split("name=\"csrf\" value=\"").nth(1).unwrap().split('"').next().unwrap();
    assert_eq!(site.send("GET", &path(&subscription, "messages"), &[cookie], "").await.status, 200);
    let own = format!("http://{}", site.fixture.admins[0]);
    for (token, origin, status) in [("", own.as_str(), 403), (token, "http://other.example", 403), (token, &own, 200)] {
        let headers = [cookie, ("content-type", "application/json"), ("x-csrf-token", token), ("origin", origin)];
        assert_eq!(site.send("POST", &path(&subscription, "redrive"), &headers, "{}").await.status, status);
    }
    let request = reqwest::Client::new().get(own + &path(&subscription, "diagnosis")).header("host", "other.example");
    assert_eq!(request.bearer_auth(PASSWORD).send().await.unwrap().status(), 421);
}

async fn invalid_requests_are_explained(backend: Backend) {
    let site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;
    for (method, route, body, status, cause) in [
        ("GET", "unknown", "", 404, "no such route"),
        ("GET", "redrive", "", 405, "Method Not Allowed"),
        ("GET", "messages?limit=1001", "", 400, "limit"),
        ("GET", "messages?from=x", "", 400, "from"),
        ("GET", "tail?filter=region", "", 400, "Invalid filter"),
        ("POST", "redrive", "{", 400, "JSON"),
        ("POST", "redrive", r#"{"filtre": "attributes:a"}"#, 422, "filtre"),
        ("POST", "redrive", r#"{"message_ids": []}"#, 400, "message_ids"),
        ("POST", "redrive", r#"{"to": "source"}"#, 400, "source_subscription"),
        ("POST", "redrive", r#"{"limit": 0}"#, 400, "limit"),
    ] {
        let response = site.call(method, &subscription, route, body).await;
        assert_eq!(response.status, status, "{route} {body}");
        assert_mentions(response.json()["error"].as_str().unwrap(), &[cause]);
    }
}

async fn commands_explain_what_is_wrong(backend: Backend) {
    let site = Site::start(backend).await;
    let name = site.api.create_subscription("a%41+b", &site.api.create_topic("orders").await).await;
    let file = |name: &str, content: &str| {
        let path = site.fixture.folder.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    };
    let (windows, wrong) = (file("windows", &format!("\u{feff}{PASSWORD} \r\n\r\n")), file("wrong", "not the password"));
    let closed = format!("127.0.0.1:{}", crate::fixture::ports::reserve());
    let cases: [(&[&str], i32, &str); 11] = [
        (&["diagnose", &name, "--password-file", &windows], 0, "No problems found"),
        (&["diagnose", &name, "--password-file", &wrong], 1, "Incorrect password"),
        (&["diagnose", &name, "--set", "ADMIN_PASSWORD_FILE="], 1, "--password-file"),
        (&["diagnose", &name, "--admin", &closed], 1, "Connection refused"),
        (&["diagnose", "billing"], 1, "PROJECT/ID"),
        (&["tail", "shop/missing"], 1, "not found"),
        (&["redrive", &name], 2, "--all"),
        (&["redrive", &name, "--contains", ""], 2, "--contains"),
        (&["completions", "bash"], 0, "--ordering-key"),
        (&["completions", "zsh"], 0, "redrive"),
        (&["completions", "fish"], 0, "diagnose"),
    ];
    for (arguments, code, text) in cases {
        let outcome = site.run(arguments).await;
        assert_eq!(outcome.code, code, "{arguments:?}: {}", outcome.stderr);
        assert_mentions(if code == 0 { &outcome.stdout } else { &outcome.stderr }, &[text]);
    }
}
