//! The engine factory: the only place that lists the broker engines.

use std::{path::Path, sync::Arc};

use super::{
    Engine, EngineError, Guarantee,
    common::{
        durability,
        url_file::{BrokerUrl, UrlFile},
    },
    embedded::{self, Embedded},
    engine::verification::{Mode, Verification},
    postgres::{self, Postgres},
    redis,
};
pub(crate) use super::{
    common::{declarations, durability::Probed, url_file},
    embedded::log::create_data_directory,
    postgres::external as external_postgres,
};

/// Schemes of Redis URLs: plain or TLS; one server, a cluster, or found through Sentinel.
fn is_redis_scheme(scheme: &str) -> bool {
    let base = scheme.strip_suffix("+cluster").or_else(|| scheme.strip_suffix("+sentinel")).unwrap_or(scheme);
    matches!(base, "redis" | "rediss" | "valkey" | "valkeys")
}

/// What must hold a message before its publish is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The broker's memory.
    None,
    /// The broker's disk.
    Fsync,
    /// The broker's disk and this many of its replicas.
    Replicas(u8),
}

/// The settings that engines act on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    /// `None` leaves the choice to the engine.
    pub durability: Option<Durability>,
    pub declarations: declarations::Declarations,
    /// The caller will tell the engine of [outages](super::common::outages), and no lease expires until then.
    pub expects_service: bool,
}

/// An engine and the location of its data. It has no `Debug`, because a URL may contain a password.
#[derive(Clone, Copy)]
pub(crate) enum Location<'u> {
    Embedded(&'u Path),
    Memory,
    Redis(BrokerUrl<'u>),
    Postgres(BrokerUrl<'u>),
}

impl<'u> Location<'u> {
    /// Selects the engine by the scheme of a broker URL. A string of libpq's keywords selects PostgreSQL.
    pub(crate) fn from_url(url: &'u str) -> Option<Self> {
        if url == "memory:" {
            return Some(Self::Memory);
        }
        if let Some(path) = url.strip_prefix("embedded:") {
            return (!path.is_empty()).then(|| Self::Embedded(Path::new(path)));
        }
        if postgres::is_keyword_string(url) {
            return Some(Self::Postgres(url.into()));
        }
        let (scheme, rest) = url.split_once("://")?;
        if matches!(scheme, "postgres" | "postgresql") {
            return Some(Self::Postgres(url.into()));
        }
        let host = rest.split(['/', '?']).next().unwrap_or_default();
        (is_redis_scheme(scheme) && !host.is_empty() && !rest.contains(' ')).then_some(Self::Redis(url.into()))
    }

    /// Makes new connections take their credentials from a file.
    pub(crate) fn following(self, file: Option<&'u UrlFile>) -> Self {
        match self {
            Self::Redis(url) => Self::Redis(BrokerUrl { file, ..url }),
            Self::Postgres(url) => Self::Postgres(BrokerUrl { file, ..url }),
            Self::Embedded(_) | Self::Memory => self,
        }
    }

    /// Whether the data is in another process, which may have replicas and may be unreachable for a while.
    pub(crate) fn is_external(self) -> bool {
        !matches!(self, Self::Embedded(_) | Self::Memory)
    }

    /// The local directory that also holds the node's own files.
    pub(crate) fn data_directory(self) -> Option<&'u Path> {
        if let Self::Embedded(path) = self { Some(path) } else { None }
    }

    /// Whether opening it would create a store in a local directory.
    pub(crate) fn is_new_directory(self) -> bool {
        self.data_directory().is_some_and(|directory| !embedded::repair::has_data(directory).unwrap_or(false))
    }

    /// Fails if writing to a local directory would lock its node out.
    pub(crate) fn check_owner(self) -> Result<(), EngineError> {
        self.data_directory().map_or(Ok(()), embedded::repair::check_owner)
    }

    /// Validates the URL and reads the files that it names, without connecting.
    pub(crate) fn check_url(self) -> Result<(), String> {
        match self {
            Self::Embedded(_) | Self::Memory => Ok(()),
            Self::Redis(url) => redis::check_url(url),
            Self::Postgres(url) => postgres::check_url(url),
        }
    }

    /// Finds out which guarantee a node would give. It writes at most one temporary key to the broker.
    pub(crate) async fn probe(self, options: &Options) -> Result<Probed, EngineError> {
        match self {
            Self::Embedded(_) => Ok(Probed::Suitable(Guarantee::local(Some(options.durability != Some(Durability::None))))),
            Self::Memory => Ok(Probed::Suitable(Guarantee::local(None))),
            Self::Postgres(url) => postgres::probe(url, postgres_options(options)).await,
            Self::Redis(url) => redis::probe(url, redis_options(options)).await,
        }
    }

    /// Describes a subscription down to its stored keys, if the engine can say more than [`Engine::stats`] does.
    pub(crate) async fn describe(self, subscription: &str) -> Option<Result<String, EngineError>> {
        if let Self::Redis(url) = self { Some(redis::describe_subscription(url, subscription).await) } else { None }
    }

    /// Checks the stored data while nodes may be using it, if the engine supports that.
    pub(crate) async fn verify(self, options: &Options, mode: Mode) -> Option<Result<Verification, EngineError>> {
        if let Self::Redis(url) = self { Some(redis::verify(url, redis_options(options), mode).await) } else { None }
    }

    /// Returns `None` for the engines that always share payloads between subscriptions.
    pub(crate) async fn enable_sharing(self, options: &Options) -> Option<Result<(), EngineError>> {
        if let Self::Redis(url) = self { Some(redis::enable_sharing(url, redis_options(options)).await) } else { None }
    }

    pub(crate) async fn open(self, options: &Options) -> Result<Arc<dyn Engine>, EngineError> {
        match self {
            Self::Embedded(path) => open_embedded(path, options).await,
            Self::Memory => Ok(Embedded::memory()),
            Self::Postgres(url) => Ok(Postgres::open_if_durable(url, postgres_options(options)).await?),
            Self::Redis(url) => Ok(redis::Redis::start_if_durable(url, redis_options(options)).await?),
        }
    }

    /// Opens the stored data as it is, without migration, maintenance or durability checks.
    pub(crate) async fn open_read_only(self) -> Result<ReadOnly, EngineError> {
        match self {
            Self::Embedded(path) => {
                let path = path.to_owned();
                let opened = tokio::task::spawn_blocking(move || embedded::repair::open_read_only(&path)).await;
                let (broker, lock) = opened.map_err(|error| EngineError::Corrupt(error.to_string()))??;
                Ok(ReadOnly { broker, lock: Some(lock) })
            }
            Self::Memory => Err(EngineError::Unavailable("BROKER_URL is memory:, which exists only inside a node".into())),
            Self::Postgres(url) => Ok(ReadOnly { broker: Postgres::open_read_only(url).await?, lock: None }),
            Self::Redis(url) => Ok(ReadOnly { broker: redis::Redis::open_read_only(url).await?, lock: None }),
        }
    }
}

/// A broker that may only be read.
pub(crate) struct ReadOnly {
    pub broker: Arc<dyn Engine>,
    /// Keeps nodes out of a data directory.
    lock: Option<embedded::log::Lock>,
}

impl ReadOnly {
    pub(crate) async fn close(self) {
        // The view of a data directory has no threads that would complete a close.
        if self.lock.is_none() {
            self.broker.close().await;
        }
    }
}

/// Recovery runs on a blocking thread, so that signals are handled while a large log is read.
async fn open_embedded(path: &Path, options: &Options) -> Result<Arc<dyn Engine>, EngineError> {
    let durability = match options.durability {
        Some(Durability::None) => embedded::Durability::None,
        _ => embedded::Durability::Fsync,
    };
    let path = path.to_owned();
    let open = if options.expects_service { Embedded::expecting_service } else { Embedded::open };
    let opened = tokio::task::spawn_blocking(move || open(&path, durability)).await;
    Ok(opened.map_err(|error| EngineError::Corrupt(error.to_string()))??)
}

fn server_durability(options: &Options) -> durability::Durability {
    match options.durability {
        None => durability::Durability::AsConfigured,
        Some(Durability::None) => durability::Durability::None,
        Some(Durability::Fsync) => durability::Durability::Fsync,
        Some(Durability::Replicas(count)) => durability::Durability::Replicas(count.into()),
    }
}

fn postgres_options(options: &Options) -> postgres::Options {
    postgres::Options {
        durability: server_durability(options),
        declarations: options.declarations.clone(),
        expects_service: options.expects_service,
        ..postgres::Options::default()
    }
}

fn redis_options(options: &Options) -> redis::Options {
    redis::Options {
        durability: server_durability(options),
        declarations: options.declarations.clone(),
        expects_service: options.expects_service,
        ..redis::Options::default()
    }
}
