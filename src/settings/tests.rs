#![allow(clippy::unwrap_used)]

use std::fs;

use super::*;

/// No value of these means the same as their default. If they accepted an empty one, an empty variable would override the file.
const UNSET_BY_DEFAULT: &[&str] = &["ADMIN_REQUIRE_CREDENTIALS", "DURABILITY", "PUSH_INTERNAL_NETWORKS"];

fn set(texts: &[&str]) -> Result<Effective, Vec<Wrong>> {
    load_for_node(None, [], &texts.iter().map(ToString::to_string).collect::<Vec<_>>())
}

fn env(items: &[(&str, &str)]) -> Result<Effective, Vec<Wrong>> {
    load_for_node(None, items.iter().map(|(k, v)| (k.to_string(), v.to_string())), &[])
}

fn file(name: &str, text: &str) -> Result<Effective, Vec<Wrong>> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join(name);
    fs::write(&path, text).unwrap();
    load_for_node(Some(&path), [], &[])
}

/// The only error's text.
fn error(result: Result<Effective, Vec<Wrong>>) -> String {
    let wrong = result.unwrap_err();
    assert_eq!(wrong.len(), 1, "{wrong:?}");
    let text = wrong[0].to_string();
    assert!(!text.contains('\n'), "one line: {text}");
    text
}

#[test]
fn without_any_source_every_key_has_its_documented_default() {
    let config = env(&[("PATH", "/bin"), ("PUBSUB_PROJECT_ID", "x")]).unwrap().config;
    assert_eq!(config.api.port, 8085);
    assert_eq!(config.broker.address, BrokerAddress::Embedded("./data".into()));
    assert_eq!(config.api.max_concurrent_streams, 65_536);
    assert_eq!(config.connector.max_message_bytes, 10_485_760);
    assert!(config.api.enable_reflection);
}

#[test]
fn every_default_is_in_its_own_range() {
    for key in keys::KEYS.iter().filter(|key| !UNSET_BY_DEFAULT.contains(&key.name)) {
        let mut config = Config::default();
        let default = (key.get)(&config);
        assert!((key.set)(&mut config, &default), "{} = {default:?}", key.name);
        assert_eq!((key.get)(&config), default, "{}", key.name);
    }
}

#[test]
fn each_range_ends_where_it_says() {
    for (key, good, bad) in [
        ("PORT", &["0", "65535"][..], &["-1", "65536", "", "8o85", "1.0", "+1"][..]),
        ("OTLP_ENDPOINT", &["", "http://otel:4317", "https://otel.example/otlp"], &["otel:4317", "http://otel/"]),
        ("OTLP_PROTOCOL", &["grpc", "http"], &["", "json"]),
        ("OTLP_METRICS_SECONDS", &["0", "86400"], &["-1", "86401"]),
        ("OTLP_TRACES", &["off"], &["", "on", "1.1", "-0.1", "NaN"]),
        ("OTLP_RESOURCE_ATTRIBUTES", &["", "service.name=messages,deployment.environment.name=prod"], &["prod", "=x"]),
        ("DEFAULT_ACK_DEADLINE_SECONDS", &["10", "600"], &["9", "601"]),
        ("MAX_OUTSTANDING_MESSAGES", &["1", "4294967295"], &["0", "-5", "4294967296"]),
        ("MAX_INFLIGHT_PER_SUBSCRIPTION", &["1"], &["0"]),
        ("STREAM_CLOSE_SECONDS", &["1"], &["0", "18446744073709551616"]),
        ("MAX_MESSAGE_BYTES", &["1", "2147483647"], &["0", "2147483648"]),
        ("MAX_CONCURRENT_STREAMS", &["1", "2147483647"], &["0", "2147483648"]),
        ("MAX_CONNECTION_AGE_SECONDS", &["", "0", "5m"], &["-1", "soon"]),
        ("MAX_CONNECTIONS", &["1"], &["0"]),
        ("MAX_ACK_EXTENSION_SECONDS", &["0", "3600"], &["3601"]),
        ("MIN_ACK_EXTENSION_SECONDS", &["0", "10"], &["11"]),
        ("NACK_BYPASSES_BACKOFF", &["true", "FALSE", "yes", "1"], &["maybe", "2", ""]),
        ("EXACTLY_ONCE_SCOPE", &["cluster", "node", "Node"], &["both"]),
        ("PUSH_INTERNAL_NETWORKS", &["allow", "deny", "Allow"], &["", "true"]),
        (
            "PUSH_ISSUER",
            &["", "http://landline:8085", "https://id.example/landline"],
            &["id.example", "https://", "https://id.example/", "ftp://x", "https:///x", "https://x?y"],
        ),
        ("PUSH_PROXY", &["", "http://proxy:3128", "http://me:p@ss@[::1]/"], &["proxy", "socks5://proxy:1", "http://proxy/a.pac"]),
        ("PUSH_NO_PROXY", &["", "localhost, .svc, *.corp.test,10.0.0.0/8,[::1]"], &["host:80", "10.0.0.0/33", "a b", "10.*"]),
        ("PROXY_PROTOCOL_FROM", &["", "10.0.0.5, 10.1.0.0/16,[::1]"], &["balancer", "10.0.0.0/33", "10.0.0.5:80", "true"]),
        ("LIMIT_TOPICS", &["0", "1000000"], &["-1", "1000001"]),
        ("AUTH", &["", "off", "audit", "Audit"], &["on", "true"]),
        ("AUTH_ADMINS", &["", "serviceAccount:a@b, user:c@d", "allAuthenticatedUsers"], &["a@b", "serviceAccount:"]),
        ("AUTH_OIDC_ISSUERS", &[""], &["example.com", "http://example.com"]),
        ("NODE_ID", &["", "node-1.a_b"], &["a b", "a/b", &"x".repeat(65)]),
        (
            "ADVERTISED_ENDPOINT",
            &["", "pubsub.example:443", "[::1]:8085"],
            &["host", "host:0", ":1", "a b:1", "http://h:1", "::1:1"],
        ),
        (
            "BIND",
            &["localhost", "0.0.0.0", "[::]", "::1", "10.0.0.1, [::1]"],
            &["", "example.com", "0.0.0.0:80", "[::1", "1.2.3"],
        ),
        (
            "BROKER_URL",
            &["memory:", "embedded:/x", "redis://h", "rediss://u:p@h:1/0", "redis+cluster://a:1,b:2", "redis+sentinel://s/m"],
            &["embedded:", "memory:x", "redis:h", "redis://", "http://h", "/data", ""],
        ),
        ("DURABILITY", &["none", "fsync"], &["replicas:0", "replicas:17", "replicas", "disk"]),
        (
            "DURABILITY_DECLARATIONS",
            &["", "appendfsync-always", "Accept-Unsynced, managed-storage,archiver:WAL G"],
            &["everysec", "archiver", "archiver:", "managed-storage:no"],
        ),
        ("LOG", &["off", "debug", "warn,landline=trace"], &["verbose", "landline=loud", ""]),
        ("LOG_FORMAT", &["text", "json"], &["xml"]),
        ("PRELOAD_EXISTING", &["keep", "merge", "update"], &["replace"]),
        ("PRELOAD", &["", "proj,topic:sub1:sub2,other;second,third"], &["proj", "proj,to", "proj,topic:", "pr/oj,topic"]),
    ] {
        for value in good {
            set(&[&format!("{key}={value}"), "AUTH=off"]).unwrap_or_else(|e| panic!("{e:?}"));
        }
        for value in bad {
            let text = error(set(&[&format!("{key}={value}")]));
            assert!(text.contains(key) && text.contains(&format!("{value:?}")) && text.contains("must be"), "{text}");
        }
    }
}

#[test]
fn the_error_names_key_value_and_range_as_given_in_each_source() {
    assert_eq!(
        error(env(&[("CONNECTORS_GCP_DEFAULT_ACK_DEADLINE_SECONDS", "5")])),
        r#"CONNECTORS_GCP_DEFAULT_ACK_DEADLINE_SECONDS="5": must be 10..600"#
    );
    for (name, text) in
        [("landline.yaml", "default_ack_deadline_seconds: 5"), ("landline.toml", "default_ack_deadline_seconds = 5")]
    {
        let text = error(file(name, text));
        assert!(text.ends_with(&format!(r#"{name}: default_ack_deadline_seconds="5": must be 10..600"#)), "{text}");
    }
}

#[test]
fn an_unknown_key_is_refused_with_the_nearest_known_one() {
    let text = error(env(&[("CONNECTORS_GCP_PROT", "1")]));
    assert!(text.starts_with(r#"CONNECTORS_GCP_PROT="1": unknown key; did you mean PORT? "#), "{text}");
    let text = error(file("a.yaml", "colour: red"));
    assert!(text.contains(r#"colour="red": unknown key; the keys are PORT, BIND"#), "{text}");
    assert!(error(set(&["NOISE=1"])).contains("--set NOISE"));
}

#[test]
fn everything_wrong_is_reported_at_once() {
    let wrong = env(&[("CONNECTORS_GCP_PORT", "x"), ("CONNECTORS_GCP_WORKERS", "-1"), ("CONNECTORS_GCP_NONSENSE", "")]);
    assert_eq!(wrong.unwrap_err().len(), 3);
}

#[test]
fn a_later_source_wins_over_an_earlier_one() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("l.toml");
    fs::write(&path, "port = 1\nworkers = 1\ndrain_seconds = 1").unwrap();
    let environment = [("CONNECTORS_GCP_WORKERS", "2"), ("CONNECTORS_GCP_DRAIN_SECONDS", "2")];
    let environment = environment.map(|(k, v)| (k.to_string(), v.to_string()));
    let loaded = load_for_node(Some(&path), environment, &["drain_seconds=3".into()]).unwrap();
    let s = &loaded.config;
    assert_eq!((s.api.port, s.api.workers, s.drain.seconds), (1, 2, 3));
    let shown = loaded.to_string();
    let origins = ["file", "environment", "command line", "default"];
    for (key, origin) in ["port: 1", "workers: 2", "drain_seconds: 3", "log: info"].iter().zip(origins) {
        assert!(shown.lines().any(|l| l.starts_with(key) && l.ends_with(&format!("# {origin}"))), "{key} in\n{shown}");
    }
}

#[test]
fn a_file_may_nest_keys_spell_them_in_full_or_be_empty() {
    for text in ["connectors:\n  gcp:\n    port: 7", "CONNECTORS_GCP_PORT: 7", "PORT: '7'", "port: 7\n"] {
        assert_eq!(file("f.yml", text).unwrap().config.api.port, 7, "{text}");
    }
    assert_eq!(file("f.toml", "[connectors.gcp]\nport = 7").unwrap().config.api.port, 7);
    assert_eq!(file("f.yaml", "# nothing\n\n").unwrap().config.api.port, 8085);
    let lists = file("f.yaml", "bind: [127.0.0.1, '::1']\npreload: ['one,aaa:bbb', 'two,ccc']").unwrap().config;
    assert_eq!((lists.api.bind.addresses.len(), lists.preload.list.topics.len()), (2, 2));
    assert!(error(file("f.yaml", "port: 1\nPORT: 2")).contains("given twice"));
}

#[test]
fn a_file_that_cannot_be_read_is_one_line() {
    assert!(error(file("f.yaml", "port: [")).contains("f.yaml: "));
    assert!(error(file("f.toml", "port 1")).contains("f.toml: "));
    assert!(error(file("f.json", "{}")).contains(".yaml, .yml or .toml"));
    assert!(error(load_for_node(Some(Path::new("/no/such.yaml")), [], &[])).contains("/no/such.yaml: "));
}

#[test]
fn replicas_need_a_redis_broker() {
    assert!(error(set(&["DURABILITY=replicas:1"])).contains("BROKER_URL=\"embedded:./data\""));
    assert!(set(&["DURABILITY=replicas:1", "BROKER_URL=redis://h"]).is_ok());
}

#[test]
fn a_malformed_connection_string_does_not_reveal_its_password() {
    for text in [
        "host=h user=app password=a plum dbname=shop",
        "host=h password = 'a plum://b",
        "Server=h;User Id=app;Pwd=plum;",
        "jdbc:postgresql://h/d?user=app&password=plum",
        "app:plum@h/d",
        "postgres:/app:plum@h/d",
        "postgres://app:plum",
        "postgres://app:a/plum?plum@h/d",
        "postgres://h/d password=plum",
        "postgres://h/d?user=app;password=plum",
        "postgres://h/d?password=a&plum",
        "redis://app:plum",
        "redis://:plum/plum@h",
        "redis://:a?plum@h",
        "redis://:plum plum@h",
        "redis://h:6379,password=plum",
        "redis+cluster://h:6379,password=plum",
        "redis+sentinel://h/m?sentinel_password=a&plum",
    ] {
        let printed = match set(&[&format!("BROKER_URL={text}")]) {
            Ok(loaded) => format!("{loaded} {}", loaded.config.broker.engine().check_url().unwrap_err()),
            rejected => error(rejected),
        };
        assert!(!printed.contains("plum"), "{text}: {printed}");
        for key in ["BROKR_URL", "PORT"] {
            assert!(!error(set(&[&format!("{key}={text}")])).contains("plum"), "{key}={text}");
        }
    }
    for text in ["h:5432:shop:app:plum", "redis-cli -a plum", r#"{"password":"plum"}"#] {
        assert!(!error(set(&[&format!("BROKER_URL={text}")])).contains("plum"), "{text}");
    }
    for argument in ["postgres://app:plum@h/d", "postgres://app:plum@h/d?sslmode=require"] {
        assert!(!error(set(&[argument])).contains("plum"), "{argument}");
    }
    assert_eq!(
        masked("postgres://app:plum@a:1,[::1]/d?password=plum&schema=s"),
        "postgres://app:***@a:1,[::1]/d?password=***&schema=s"
    );
}

#[test]
fn passwords_are_never_shown() {
    let urls = [
        "redis://:s3cret@h:1/0",
        "rediss://user:s3cret@h",
        "redis+sentinel://u:p@s3cret@a:1,b:2/m",
        "redis+sentinel://a:1/m?sentinel_password=s3cret&db=1",
        "redis://s3cret@h",
        "postgres://u:s3cret?x@h/d",
        "postgres://u@h/d?password=s3cret",
        "postgres://u@h/d?sslpassword=s3cret&scram_client_key=s3cret",
        "host=h password = 'a s3cret://b' dbname=d",
        "host=h scram_client_key=s3cret",
        "host=h pasword=s3cret",
    ];
    for url in urls {
        let loaded = set(&[&format!("BROKER_URL={url}")]).unwrap();
        let texts = [loaded.to_string(), loaded.config.broker.to_string(), format!("{:?}", loaded.config)];
        assert!(texts.iter().all(|text| !text.contains("s3cret")), "{texts:?}");
        assert!(texts[0].contains("***"));
        assert!(!error(set(&[&format!("BROKER_ULR={url}")])).contains("s3cret"));
    }
    assert!(!error(set(&["BROKER_PASSWORD=s3cret"])).contains("s3cret"));
    assert!(!error(set(&["BROKER_URL=redes://:s3cret@h"])).contains("s3cret"));
}

#[test]
fn variables_of_the_emulator_image_join_the_preload() {
    let own = [("PUBSUB_PROJECT2", "second,ccc"), ("PUBSUB_PROJECT1", "first,aaa:bbb"), ("CONNECTORS_GCP_PRELOAD", "own,ddd")];
    let names: Vec<_> = env(&own).unwrap().config.preload.list.topics.iter().map(|(t, s)| (t.to_string(), s.len())).collect();
    let expected = [("projects/own/topics/ddd", 0), ("projects/first/topics/aaa", 1), ("projects/second/topics/ccc", 0)];
    assert_eq!(names, expected.map(|(t, s)| (t.to_string(), s)));
    assert!(error(env(&[("PUBSUB_PROJECT1", "first,a")])).starts_with("PUBSUB_PROJECT1="));
}

#[test]
fn the_settings_in_force_are_a_settings_file() {
    let without_default = ["DURABILITY=none", "ADMIN_REQUIRE_CREDENTIALS=true", "PUSH_INTERNAL_NETWORKS=deny"];
    let shown = set(&[&without_default[..], &["BIND=0.0.0.0,[::1]", "AUTH=off", "PRELOAD=p,aaa:bbb"]].concat()).unwrap();
    let again = file("again.yaml", &shown.to_string()).unwrap();
    assert_eq!(again.to_string().replace("# file", ""), shown.to_string().replace("# default", "").replace("# command line", ""));
}

#[test]
fn the_examples_hold_every_key_with_its_default() {
    for (name, text) in [
        ("landline.yaml", include_str!("../../config/landline.yaml")),
        ("landline.toml", include_str!("../../config/landline.toml")),
    ] {
        let loaded = file(name, text).unwrap_or_else(|e| panic!("{name}: {e:?}"));
        for (key, origin) in keys::KEYS.iter().zip(&loaded.origins) {
            assert_eq!(*origin == Origin::File, !UNSET_BY_DEFAULT.contains(&key.name), "{} in {name}", key.name);
            assert_eq!((key.get)(&loaded.config), (key.get)(&Config::default()), "{} in {name}", key.name);
        }
    }
}

#[test]
fn headers_of_the_collector_are_pairs_that_are_never_shown() {
    let shown = set(&["OTLP_HEADERS=authorization=Basic aGk=, x-tenant=a", "OTLP_ENDPOINT=http://h:1"]).unwrap();
    assert_eq!(shown.config.telemetry.headers[0], ("authorization".into(), "Basic aGk=".into()));
    assert!(shown.to_string().contains("authorization=***,x-tenant=***"), "{shown}");
    for bad in ["authorization", "=word", "a b=word", "a=word\nb"] {
        let text = error(set(&[&format!("OTLP_HEADERS={bad}")]));
        assert!(text.contains("OTLP_HEADERS") && text.contains("must be") && !text.contains("word"), "{text}");
    }
}

#[test]
fn traces_need_a_collector() {
    assert!(error(set(&["OTLP_TRACES=0.5"])).contains("OTLP_ENDPOINT"));
    let loaded = set(&["OTLP_TRACES=0.5", "OTLP_ENDPOINT=http://h:1"]).unwrap();
    assert_eq!(loaded.config.telemetry.traces, Some(0.5));
}

#[test]
fn an_address_that_others_reach_needs_a_word_about_authentication() {
    for bind in ["0.0.0.0", "[::]", "127.0.0.1,10.0.0.1", "::ffff:10.0.0.1"] {
        let bind = format!("BIND={bind}");
        assert!(error(set(&[&bind])).contains("AUTH must be given"), "{bind}");
        for auth in [&["AUTH=off"][..], &["AUTH=audit"], &["AUTH=enforce", "AUTH_ADMINS=user:a@b"]] {
            assert!(set(&[&[bind.as_str()], auth].concat()).is_ok(), "{bind} {auth:?}");
        }
    }
    for bind in ["localhost", "127.0.0.1", "::1", "127.8.0.1"] {
        assert!(set(&[&format!("BIND={bind}")]).is_ok(), "{bind}");
    }
}

#[test]
fn credentials_on_localhost_need_a_mode_except_for_tools_and_the_emulator() {
    for (name, value) in [("AUTH_KEYS_FILE", "keys.json"), ("AUTH_ADMINS", "user:a@b"), ("AUTH_OIDC_ISSUERS", "https://idp")] {
        let given = [format!("{name}={value}"), "AUTH_AUDIENCES=a".to_owned()];
        let text = error(load_for_node(None, [], &given));
        assert!(text.starts_with(name) && text.contains("AUTH must be given"), "{text}");

        assert!(set(&[given[0].as_str(), given[1].as_str(), "AUTH=off"]).is_ok(), "{name}");
        assert!(load_for_tool(None, [], &given).is_ok(), "{name}");
        assert!(emulator::load(None, Vec::new(), &given).is_ok(), "{name}");
    }
}

#[test]
fn settings_of_security_that_only_work_together_are_asked_for_together() {
    for (texts, named) in [
        (&["AUTH=enforce"][..], "AUTH_ADMINS"),
        (&["AUTH=audit", "AUTH_OIDC_ISSUERS=https://idp"], "AUTH_AUDIENCES"),
        (&["AUTH=audit", "AUTH_OIDC_ISSUERS=http://localhost:8085", "AUTH_AUDIENCES=a"], "AUTH_OIDC_ISSUERS"),
        (&["AUTH=audit", "AUTH_OIDC_ISSUERS=https://a.b", "AUTH_AUDIENCES=a", "PUSH_ISSUER=https://a.b"], "AUTH_OIDC_ISSUERS"),
        (&["TLS_CERT_FILE=a"], "TLS_KEY_FILE"),
        (&["TLS_KEY_FILE=a"], "TLS_CERT_FILE"),
        (&["TLS_CERT_FILE=a", "TLS_KEY_FILE=b", "TLS_CLIENT_AUTH=required"], "TLS_CLIENT_CA_FILE"),
        (&["TLS_CERT_FILE=a", "TLS_KEY_FILE=b", "TLS_CLIENT_CA_FILE=c"], "TLS_CLIENT_AUTH"),
    ] {
        assert!(error(set(texts)).contains(named), "{texts:?}");
    }
}

#[test]
fn only_a_node_on_loopback_without_authentication_is_local_and_open() {
    let is_open = |set: &str| {
        let overrides: Vec<_> = set.split_whitespace().map(str::to_owned).collect();
        load_for_tool(None, [], &overrides).unwrap().config.is_local_and_open()
    };
    assert!(is_open("") && is_open("AUTH=off BIND=127.0.0.1 ADMIN_ADDRESS=[::1]:9090"));
    for set in [
        "AUTH=enforce",
        "AUTH=audit",
        "BIND=0.0.0.0",
        "ADMIN_ADDRESS=0.0.0.0:9090",
        "ADMIN_HOSTS=console.example",
        "TLS_CERT_FILE=a TLS_KEY_FILE=b TLS_CLIENT_CA_FILE=c TLS_CLIENT_AUTH=required",
    ] {
        assert!(!is_open(set), "{set}");
    }
}

#[test]
fn by_default_connections_age_only_where_another_node_can_take_them() {
    let age = |given: &[&str]| set(given).unwrap().config.max_connection_age().map(|age| age.as_secs());
    assert_eq!(age(&[]), None);
    assert_eq!(age(&["BROKER_URL=postgres://h"]), Some(300));
    assert_eq!(age(&["BROKER_URL=redis://h", "STREAM_CLOSE_SECONDS=20"]), Some(20));
    assert_eq!(age(&["BROKER_URL=redis://h", "STREAM_CLOSE_SECONDS=20", "EXACTLY_ONCE_SCOPE=node"]), None);
}

#[test]
fn by_default_only_an_enforcing_node_denies_loopback_push() {
    for (given, expected) in [
        ("AUTH=off", (true, true)),
        ("AUTH=audit", (true, true)),
        ("AUTH=enforce", (true, false)),
        ("AUTH=enforce PUSH_INTERNAL_NETWORKS=allow", (true, true)),
        ("AUTH=off PUSH_INTERNAL_NETWORKS=deny", (false, false)),
    ] {
        let config = set(&given.split(' ').chain(["AUTH_ADMINS=user:a@b"]).collect::<Vec<_>>()).unwrap().config;
        assert_eq!((config.push.allows_private_networks(), config.allows_loopback_push()), expected, "{given}");
    }
}

#[test]
fn the_password_of_the_push_proxy_is_not_shown() {
    assert!(!set(&["PUSH_PROXY=http://me:hunter2@proxy:3128"]).unwrap().to_string().contains("hunter2"));
    assert!(!error(set(&["PUSH_PROXY=hunter2@proxy:3128"])).contains("hunter2"));
}
