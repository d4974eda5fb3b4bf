//! The effective durability, as operators see it.

use std::process::Command;

use crate::{
    fixture::{Backend, Fixture, OWN_ADDRESS, eventually, node::binary, ports, postgres::Postgres, redis::Redis, wait::SOON},
    tests_on,
};

tests_on! {
    #[before_commit(Embedded, Sentinel)]
    [embedded Embedded, redis Redis, sentinel Sentinel]
    the_log_check_config_console_and_metrics_agree
}

fn check_config(url: &str) -> String {
    let output = Command::new(binary()).arg("check-config").env("CONNECTORS_GCP_BROKER_URL", url).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn the_log_check_config_console_and_metrics_agree(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let (url, summary, [fsync, replicas, risks]) = match (&fixture.redis, &fixture.sentinel) {
        (Some(redis), _) => (redis.url(), "fsync", [1, 0, 0]),
        (_, Some(sentinel)) => {
            assert!(sentinel.primary().responds(&["CONFIG", "SET", "appendfsync", "no"], "+OK"));
            (sentinel.url(), "replicas:2", [0, 2, 1])
        }
        _ => (format!("embedded:{}", fixture.data().display()), "fsync", [1, 0, 0]),
    };
    let shows = |text: &str, summary: String| text.contains(&summary) && text.contains("(appendfsync no)") == (risks > 0);
    eventually("the log", SOON, async || shows(&fixture.nodes[0].log_tail(), format!("durability=\"{summary}\""))).await;
    // A running node only reports a server that a starting one would reject.
    let output = Command::new(binary()).arg("check-config").env("CONNECTORS_GCP_BROKER_URL", &url).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.success(), risks == 0, "{printed}");
    assert!(shows(&printed, format!("# effective durability: {}\n", if risks == 0 { summary } else { "unknown" })), "{printed}");
    assert_eq!(printed.contains("durability: fsync"), fsync == 1, "{printed}");
    let get = async |path: &str| reqwest::get(format!("http://{}{path}", fixture.admins[0])).await.unwrap().text().await.unwrap();
    let (page, metrics) = (get("/").await, get("/metrics").await);
    assert!(shows(&page, format!("Effective durability</dt><dd>{summary}<")), "{page}");
    for (name, value) in [("fsync", fsync), ("replicas", replicas), ("risks", risks)] {
        assert!(metrics.contains(&format!("\nlandline_durability_{name} {value}\n")), "{name}: {metrics}");
    }
}

#[test]
fn check_config_accepts_every_valkey_url_while_the_broker_is_unreachable() {
    let port = ports::reserve();
    for scheme in ["valkey", "valkeys", "valkey+cluster", "valkeys+cluster", "valkey+sentinel", "valkeys+sentinel"] {
        let printed = check_config(&format!("{scheme}://:s3cret@127.0.0.1:{port}/0"));
        assert!(printed.contains("# effective durability: unknown") && !printed.contains("s3cret"), "{printed}");
    }
}

#[test]
#[ignore = "needs Redis; run tests/run"]
fn check_config_writes_nothing_to_redis() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::start(directory.path());
    assert!(check_config(&redis.url()).ends_with("# effective durability: fsync\n"));
    assert!(redis.command(&["INFO", "persistence"]).unwrap().contains("rdb_changes_since_last_save:0\r"));
}

#[test]
#[ignore = "needs Redis and PostgreSQL; run tests/run"]
fn check_config_fails_for_a_broker_that_a_node_would_reject() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::start_with(directory.path(), &["--appendfsync", "no"]);
    let postgres = Postgres::start("fsync = off");

    for url in [format!("{}?persistence=managed", redis.url()), postgres.url()] {
        let settings = [("CONNECTORS_GCP_BROKER_URL", url.as_str()), ("CONNECTORS_GCP_DURABILITY", "fsync")];
        let output = Command::new(binary()).arg("check-config").envs(settings).output().unwrap();

        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("fsync"), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("# effective durability: unknown"), "{output:?}");
    }
}

#[test]
#[ignore = "needs Redis and PostgreSQL; run tests/run"]
fn check_config_fails_for_a_login_that_the_broker_rejects() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::start_with(directory.path(), &[]);
    let postgres = Postgres::start("");

    for url in [redis.url(), postgres.url()] {
        let (scheme, rest) = url.split_once("://").unwrap();
        let url = format!("{scheme}://nobody:s3cret@{}", rest.rsplit('@').next().unwrap());

        let output = Command::new(binary()).arg("check-config").env("CONNECTORS_GCP_BROKER_URL", url).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
    }
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer; run tests/run"]
fn check_config_fails_whenever_postgres_responds_and_the_login_fails() {
    let mut postgres = Postgres::start("");
    let pooler = postgres.pgbouncer();
    postgres.sql("CREATE ROLE app LOGIN PASSWORD 'right'");
    postgres.write("pg_hba.conf", "host all app samenet scram-sha-256\nhost all all samenet trust\n");
    postgres.kill();
    postgres.restart();

    let check = |url: String| {
        let mut command = Command::new(binary());
        let output = command.arg("check-config").env("CONNECTORS_GCP_BROKER_URL", url).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    let direct = postgres.address();
    let pooled = format!("127.0.0.1:{}", pooler.port);

    assert_eq!(check(format!("postgres://landline@{pooled}/postgres")).0, 0);
    for (url, cause) in [
        (format!("postgres://app@{direct}/postgres"), "password missing"),
        (format!("postgres://app:right@{direct}/postgres?sslmode=require"), "does not support TLS"),
        (format!("postgres://landline@{pooled}/absent"), "no such database"),
        (format!("postgres://nobody@{pooled}/postgres"), "authentication failed"),
    ] {
        let (code, error) = check(url);
        assert!(code == 1 && error.contains(cause), "{cause}: {code}, {error}");
    }

    postgres.kill();
    assert_eq!(check(format!("postgres://app@{direct}/postgres")).0, 0);
}

#[test]
#[ignore = "needs Redis; run tests/run"]
fn check_config_fails_for_a_missing_password_or_database() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::start_with(directory.path(), &[]);
    let exit_code = |url: String| {
        Command::new(binary()).arg("check-config").env("CONNECTORS_GCP_BROKER_URL", url).output().unwrap().status.code()
    };

    assert_eq!(exit_code(format!("{}?db=99", redis.url())), Some(1));
    redis.command(&["CONFIG", "SET", "requirepass", "s3cret"]).unwrap();
    assert_eq!(exit_code(redis.url()), Some(1));
}

#[test]
#[ignore = "needs Redis; run tests/run"]
fn check_config_does_not_blame_the_url_for_a_redis_at_maxclients() {
    use std::io::{Read, Write};

    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::start_with(directory.path(), &[]);
    let mut only_client = std::net::TcpStream::connect(redis.address()).unwrap();
    only_client.write_all(b"CONFIG SET requirepass s3cret maxclients 1\r\n").unwrap();
    let mut response = [0; 3];
    only_client.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"+OK");

    for url in [format!("redis://:s3cret@{}", redis.address()), format!("redis://{}?db=1", redis.address())] {
        assert!(check_config(&url).contains("# effective durability: unknown"));
    }
}
