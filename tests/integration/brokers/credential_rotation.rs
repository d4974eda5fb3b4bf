//! The broker's credentials change while a node runs.

use std::path::{Path, PathBuf};

use crate::{
    fixture::{
        Api, Backend, Transport,
        api::publish_request,
        eventually, message,
        node::{Node, NodeSpec},
        postgres::Postgres,
        redis::{Redis, RedisCluster},
        wait::SOON,
    },
    tests_on,
};

tests_on! { [redis Redis, redis_cluster RedisCluster, sentinel Sentinel, postgres Postgres]
    new_connections_use_the_credentials_in_the_url_file
}
tests_on! { [redis Redis, postgres Postgres]
    an_unusable_url_file_leaves_the_last_credentials_in_use
}
tests_on! { [postgres Postgres]
    a_url_file_that_names_other_data_causes_a_warning
    credentials_rotate_when_the_chart_appends_parameters
}

/// A broker on which one user at a time can log in.
enum Broker {
    /// The URL has `{user}` and `{password}` in it.
    Redis {
        servers: Vec<Redis>,
        url: String,
    },
    Postgres(Postgres),
}

impl Broker {
    fn start(backend: Backend, directory: &Path) -> Self {
        let (url, servers) = match backend {
            Backend::Postgres => {
                let mut server = Postgres::start("");
                server.write("pg_hba.conf", "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n");
                server.restart();
                server.sql("CREATE ROLE blue LOGIN IN ROLE landline; CREATE ROLE green LOGIN IN ROLE landline");
                server.sql("ALTER ROLE blue SET role = landline; ALTER ROLE green SET role = landline");
                return Self::Postgres(server);
            }
            Backend::RedisCluster => {
                let cluster = RedisCluster::start(directory);
                (cluster.url(), cluster.nodes)
            }
            Backend::Sentinel => {
                let primary = Redis::start(directory);
                let sentinel = Redis::launch_sentinel(directory, primary.port);
                let query = "sentinel_user={user}&sentinel_password={password}";
                (format!("redis+sentinel://127.0.0.1:{}/main?{query}", sentinel.port), vec![sentinel, primary])
            }
            _ => {
                let server = Redis::start(directory);
                (server.url(), vec![server])
            }
        };
        Self::Redis { servers, url: url.replace("://", "://{user}:{password}@") }
    }

    fn url(&self, user: &str, password: &str) -> String {
        match self {
            Self::Redis { url, .. } => url.replace("{user}", user).replace("{password}", password),
            Self::Postgres(server) => server.url().replace("landline:secret", &format!("{user}:{password}")),
        }
    }

    /// Also closes the node's connections.
    fn accept_only(&self, user: &str, password: &str) {
        match self {
            Self::Redis { servers, .. } => {
                for server in servers {
                    server.command(&["ACL", "DELUSER", "blue", "green"]).unwrap();
                    let created = server.command(&["ACL", "SETUSER", user, "on", &format!(">{password}"), "~*", "&*", "+@all"]);
                    assert_eq!(created.unwrap(), "+OK\r\n");
                }
            }
            Self::Postgres(server) => {
                let revoke = "ALTER ROLE blue PASSWORD NULL; ALTER ROLE green PASSWORD NULL";
                server.sql(&format!("{revoke}; ALTER ROLE {user} PASSWORD '{password}'"));
                server.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename IN ('blue', 'green')");
            }
        }
    }
}

struct Installation {
    node: Node,
    broker: Broker,
    api: Api,
    topic: String,
    url_file: PathBuf,
    _directory: tempfile::TempDir,
}

impl Installation {
    /// `variables` receives the broker's URL and the path of its file.
    async fn start(backend: Backend, variables: fn(String, String) -> Vec<(&'static str, String)>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let broker = Broker::start(backend, directory.path());
        broker.accept_only("blue", "hunter1");

        let url = broker.url("blue", "hunter1");
        let url_file = directory.path().join("url");
        std::fs::write(&url_file, &url).unwrap();

        let mut env = variables(url, url_file.display().to_string());
        env.extend([("CONNECTORS_GCP_PORT", "0".into()), ("CONNECTORS_GCP_ADMIN_ADDRESS", String::new())]);
        let env = env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let node = Node::start(NodeSpec { wrapper: Vec::new(), env, log: directory.path().join("node.log") }).unwrap();

        let api = Api::connect(&[node.address], "rotation".into(), Transport::Grpc).await;
        let (topic, _) = api.pair().await;
        Self { node, broker, api, topic, url_file, _directory: directory }
    }

    async fn reconnects_as(&self, user: &str, password: &str) {
        self.broker.accept_only(user, password);

        let publishes = async || self.api.call(publish_request(&self.topic, [message("m")])).await.is_ok();
        eventually("a publish on a new connection", SOON, publishes).await;

        // Publishes can succeed without a Sentinel.
        if let Broker::Redis { servers, .. } = &self.broker {
            let has_user = |server: &Redis| server.command(&["CLIENT", "LIST"]).unwrap().contains(&format!("user={user}"));
            eventually("a login on every server", SOON, async || servers.iter().all(has_user)).await;
        }
        assert!(!self.log().contains("hunter"), "{}", self.log());
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.node.spec.log).unwrap()
    }
}

async fn new_connections_use_the_credentials_in_the_url_file(backend: Backend) {
    let site = Installation::start(backend, |_, file| vec![("CONNECTORS_GCP_BROKER_URL_FILE", file)]).await;

    for (user, password) in [("blue", "hunter2"), ("green", "hunter3")] {
        std::fs::write(&site.url_file, format!("\u{feff}{} \r\n", site.broker.url(user, password))).unwrap();
        site.reconnects_as(user, password).await;
    }
}

async fn an_unusable_url_file_leaves_the_last_credentials_in_use(backend: Backend) {
    let as_in_the_chart = |url, file| vec![("CONNECTORS_GCP_BROKER_URL", url), ("LANDLINE_BROKER_URL_FILE", file)];
    let site = Installation::start(backend, as_in_the_chart).await;
    std::fs::write(&site.url_file, site.broker.url("blue", "hunter2")).unwrap();
    site.reconnects_as("blue", "hunter2").await;

    let other_server = site.broker.url("blue", "hunter3").replace("127.0.0.1", "127.0.0.2");
    for (contents, warning) in [("hunter3", "BROKER_URL_FILE"), ("", "the file is empty"), (&other_server, "another server")] {
        std::fs::write(&site.url_file, contents).unwrap();
        site.reconnects_as("blue", "hunter2").await;
        assert!(site.log().contains(warning), "{}", site.log());
    }
}

async fn a_url_file_that_names_other_data_causes_a_warning(backend: Backend) {
    let site = Installation::start(backend, |_, file| vec![("CONNECTORS_GCP_BROKER_URL_FILE", file)]).await;
    let url = site.broker.url("blue", "hunter2");
    let (server, database) = url.rsplit_once('/').unwrap();
    let (host, _) = server.rsplit_once(':').unwrap();
    let port = crate::fixture::ports::reserve();

    for (contents, warning, password) in [
        (format!("{host}:{port}/{database}"), "another server", "hunter1"),
        (format!("{server}/other"), "another database", "hunter1"),
        (format!("{url}?schema=other"), "another schema", "hunter1"),
        (format!("{server},127.0.0.1:{port}/{database}?schema=landline"), "hosts or ports", "hunter2"),
    ] {
        std::fs::write(&site.url_file, contents).unwrap();
        site.reconnects_as("blue", password).await;
        assert!(site.log().contains(warning), "{}", site.log());
    }
}

async fn credentials_rotate_when_the_chart_appends_parameters(backend: Backend) {
    let as_in_the_chart = |url: String, file: String| {
        let (server, database) = url.rsplit_once('/').unwrap();
        let (host, port) = server.rsplit_once(':').unwrap();
        let secret = format!("{host}:{}/app", crate::fixture::ports::reserve());
        std::fs::write(&file, &secret).unwrap();

        let url = format!("{secret}?port={port}&dbname={database}&schema=pubsub").replace("hunter1", "hunter0");
        vec![("CONNECTORS_GCP_BROKER_URL", url), ("LANDLINE_BROKER_URL_FILE", file)]
    };
    let site = Installation::start(backend, as_in_the_chart).await;

    let secret = std::fs::read_to_string(&site.url_file).unwrap();
    std::fs::write(&site.url_file, secret.replace("hunter1", "hunter2")).unwrap();
    site.reconnects_as("blue", "hunter2").await;
    assert!(!site.log().contains("requires a restart"), "{}", site.log());
}
