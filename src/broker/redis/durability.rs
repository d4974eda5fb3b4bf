//! What a confirmed write survives, and whether the servers are set up for it.

use std::collections::HashMap;

use redis::{RedisResult, aio::MultiplexedConnection, cmd};

use super::{
    address::{Address, Arrangement},
    replicas::Replication,
};
use crate::broker::Guarantee;
pub use crate::broker::common::durability::Durability;

impl Durability {
    pub(super) fn minimum_replicas(self) -> u32 {
        if let Self::Replicas(count) = self { count } else { 0 }
    }
}

/// When a server syncs its append-only file.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Persistence {
    Off,
    /// The file is enabled, but only `CONFIG` tells when it is synced.
    Unverified,
    /// After the response, because of this setting.
    Deferred(String),
    Always,
}

/// A server's role and the settings that can lose messages.
///
/// Managed services and the documented ACL deny `CONFIG`, so everything that `INFO` reports is taken from there.
#[derive(Debug, Clone)]
pub struct Status {
    pub run: String,
    pub replication: Replication,
    pub is_cluster: bool,
    is_sentinel: bool,
    /// The eviction policy, if the server can evict keys.
    eviction: Option<String>,
    persistence: Persistence,
    /// The server loaded its append-only file at startup and has not begun to rewrite it.
    has_inherited_file: bool,
    /// The append-only file may just have been turned on, in which case a restart finds no data until it is complete.
    is_writing_first_file: bool,
}

impl Status {
    /// # Errors
    /// If the connection fails or `INFO` is denied.
    pub async fn read(connection: &mut MultiplexedConnection, with_config: bool) -> RedisResult<Self> {
        let info: String = cmd("INFO").query_async(connection).await?;
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let persistence = match field("aof_enabled") {
            Some("0") => Persistence::Off,
            _ if with_config => read_sync_policy(connection).await?,
            _ => Persistence::Unverified,
        };
        let eviction = field("maxmemory_policy").filter(|policy| *policy != "noeviction" && field("maxmemory") != Some("0"));
        Ok(Self {
            run: field("run_id").unwrap_or_default().to_owned(),
            replication: Replication::parse(&info),
            is_cluster: field("cluster_enabled") == Some("1"),
            // Valkey has renamed the field.
            is_sentinel: field("redis_mode").or(field("server_mode")) == Some("sentinel"),
            eviction: eviction.map(str::to_owned),
            persistence,
            has_inherited_file: field("aof_rewrites") == Some("0") && field("aof_base_size").is_some_and(|size| size != "0"),
            is_writing_first_file: field("aof_base_size") == Some("0")
                && [field("aof_rewrite_in_progress"), field("aof_rewrite_scheduled")].contains(&Some("1")),
        })
    }

    /// Makes a restarted server replace its append-only file. Call it before the first write.
    ///
    /// If a crash cuts the file in the middle of a command, Redis removes only that command and leaves the start of its
    /// transaction. The next restart runs those commands as part of the following transaction, where they can displace
    /// confirmed messages. Nothing in `INFO` tells whether the file was cut.
    ///
    /// # Errors
    /// If the connection fails. A refusal is only logged.
    pub(super) async fn rewrite_inherited_file(&self, connection: &mut MultiplexedConnection) -> RedisResult<()> {
        if !self.has_inherited_file {
            return Ok(());
        }
        match cmd("BGREWRITEAOF").exec_async(connection).await {
            Err(error) if error.to_string().contains("already in progress") => Ok(()),
            Err(error) if error.code().is_some() => {
                tracing::warn!(%error, "cannot rewrite the append-only file of Redis; run BGREWRITEAOF if Redis has crashed");
                Ok(())
            }
            response => response,
        }
    }

    /// False if `CONFIG` was needed and denied.
    pub fn has_config(&self) -> bool {
        self.persistence != Persistence::Unverified
    }

    /// # Errors
    /// Why the server must not be used.
    pub fn check(&self, durability: Durability) -> Result<(), String> {
        if self.is_sentinel {
            return Err("this server is a Sentinel; give BROKER_URL the form redis+sentinel://HOST:PORT/MASTER".into());
        }
        if !self.replication.is_primary {
            return Err("this server is a replica, not a master".into());
        }
        if let Some(policy) = &self.eviction {
            return Err(format!("maxmemory-policy is {policy}, which deletes messages; it must be noeviction"));
        }
        let (wanted, online) = (durability.minimum_replicas(), self.replication.online());
        if online < wanted {
            return Err(format!("durability replicas:{wanted} needs {wanted} connected replicas; found {online}"));
        }
        let found = match (durability, &self.persistence) {
            (Durability::Fsync, Persistence::Off) => "appendonly no",
            (Durability::Fsync, Persistence::Deferred(setting)) => setting,
            _ => return Ok(()),
        };
        Err(format!("durability fsync needs {SYNC_SETTINGS}; found {found}"))
    }

    /// Whether a node may start on this server. A running node only reports these settings, because stopping would be an outage.
    ///
    /// # Errors
    /// If one failure of the server would lose confirmed messages, and the operator has not accepted that.
    pub fn check_persistence(&self, address: &Address, durability: Durability) -> Result<(), String> {
        let is_alone = address.arrangement == Arrangement::Single && !self.replication.has_replicas();
        let (failure, setting) = match &self.persistence {
            _ if durability == Durability::None || address.has_managed_persistence => return Ok(()),
            // Replicas do not help: a primary that restarts before a failover replaces their data with its own.
            Persistence::Off => ("a crash", "appendonly no"),
            Persistence::Deferred(setting) if is_alone => ("a power failure", setting.as_str()),
            _ if self.is_writing_first_file => {
                return Err("this server has not finished writing its append-only file; wait, and do not restart it".into());
            }
            _ => return Ok(()),
        };

        // The order matters: a server that first gets `appendonly yes` at a restart ignores its saved data.
        Err(format!(
            "{failure} of this server would lose confirmed messages ({setting}). On each Redis server, run \
             `CONFIG SET appendonly yes appendfsync always no-appendfsync-on-rewrite no`. When `INFO persistence` shows no rewrite, \
             run `CONFIG REWRITE`, or add those settings where the server is started. If the server has just restarted without its \
             earlier append-only file, start it with those settings instead. If a managed service keeps the data by its own means, \
             add persistence=managed to BROKER_URL. Only for disposable data, set DURABILITY=none"
        ))
    }

    /// The guarantee on this server if it has `replicas` replicas to wait for.
    pub fn guarantee(&self, address: &Address, durability: Durability, replicas: u32) -> Guarantee {
        let mut risks = Vec::new();
        let awaited = if durability == Durability::None { 0 } else { replicas.max(durability.minimum_replicas()) };
        if awaited < replicas {
            risks.push(
                "a Redis failover loses recent writes, because DURABILITY=none does not wait for replicas: unset it".into(),
            );
        }
        if let Some(policy) = &self.eviction {
            risks.push(format!("Redis evicts messages (maxmemory-policy {policy}): set noeviction"));
        }
        let hint = if durability == Durability::Fsync { "" } else { MANAGED };
        risks.extend(match &self.persistence {
            Persistence::Off | Persistence::Unverified if address.has_managed_persistence && durability != Durability::Fsync => {
                None
            }
            Persistence::Off => Some(format!("a restart of Redis loses messages (appendonly no): set appendonly yes{hint}")),
            Persistence::Unverified => Some(format!(
                "fsync cannot be verified, because Redis denies CONFIG GET: allow it, and set {SYNC_SETTINGS}{hint}"
            )),
            Persistence::Deferred(setting) => {
                Some(format!("a power failure of Redis loses recent writes ({setting}): set {SYNC_SETTINGS}"))
            }
            Persistence::Always => None,
        });
        Guarantee { fsync: self.persistence == Persistence::Always, replicas: awaited, risks }
    }
}

const MANAGED: &str = "; if a managed service keeps the data by its own means, add persistence=managed to BROKER_URL";
const SYNC_SETTINGS: &str = "appendonly yes and appendfsync always, with no-appendfsync-on-rewrite no";

async fn read_sync_policy(connection: &mut MultiplexedConnection) -> RedisResult<Persistence> {
    let config: HashMap<String, String> = match cmd("CONFIG").arg("GET").arg("*appendfsync*").query_async(connection).await {
        Err(error) if error.code().is_some() => HashMap::new(),
        response => response?,
    };
    for (name, safe) in [("appendfsync", "always"), ("no-appendfsync-on-rewrite", "no")] {
        match config.get(name) {
            None => return Ok(Persistence::Unverified),
            Some(value) if value != safe => return Ok(Persistence::Deferred(format!("{name} {value}"))),
            Some(_) => {}
        }
    }
    Ok(Persistence::Always)
}
