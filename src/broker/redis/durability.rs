//! What a confirmed write survives, and whether the servers are set up for it.

use std::collections::HashMap;

use redis::{RedisResult, aio::MultiplexedConnection, cmd};

use super::{address::Address, info, lineage::Lineage, replicas::Replication};
pub use crate::broker::common::durability::Durability;
use crate::broker::{Guarantee, common::declarations::SETTING};

impl Durability {
    pub(super) fn minimum_replicas(self) -> u32 {
        if let Self::Replicas(count) = self { count } else { 0 }
    }
}

/// When a server syncs its append-only file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Persistence {
    Off,
    /// The file is enabled, but neither `CONFIG` nor a test write tells when it is synced.
    Unverified,
    /// The same until the server has memory for the test write.
    Untested,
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
    pub lineage: Lineage,
    pub is_cluster: bool,
    pub is_valkey: bool,
    /// The key of the last test write. Finding one for a shard with few slots takes long.
    pub sync_test_key: Option<String>,
    is_sentinel: bool,
    /// The eviction policy, if the server can evict keys.
    eviction: Option<String>,
    persistence: Persistence,
    /// `persistence` is what a test write has shown, if anything.
    is_config_hidden: bool,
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
        let field = |name| info::field(&info, name);
        let persistence = match field("aof_enabled") {
            Some("0") => Persistence::Off,
            _ if with_config => read_sync_policy(connection).await?,
            _ => Persistence::Unverified,
        };
        let eviction = field("maxmemory_policy").filter(|policy| *policy != "noeviction" && field("maxmemory") != Some("0"));
        Ok(Self {
            run: field("run_id").unwrap_or_default().to_owned(),
            replication: Replication::parse(&info),
            lineage: Lineage::parse(&info),
            is_cluster: field("cluster_enabled") == Some("1"),
            is_valkey: field("valkey_version").is_some(),
            sync_test_key: None,
            // Valkey has renamed the field.
            is_sentinel: field("redis_mode").or(field("server_mode")) == Some("sentinel"),
            eviction: eviction.map(str::to_owned),
            is_config_hidden: persistence == Persistence::Unverified,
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

    /// Whether only a test write can show when this primary syncs, and the result matters.
    pub fn needs_sync_test(&self, address: &Address, durability: Durability) -> bool {
        let is_judged = durability != Durability::None && !is_managed(address, durability);
        self.is_config_hidden && self.replication.is_primary && is_judged
    }

    /// On a server that has become too full for the test, an earlier result stands.
    pub fn record_sync_test(&mut self, result: Persistence) {
        if result != Persistence::Untested || self.persistence == Persistence::Unverified {
            self.persistence = result;
        }
    }

    /// Takes over the result of the test from an earlier status of the same server.
    pub fn keep_sync_test(&mut self, earlier: &Self) {
        if self.is_config_hidden && earlier.is_config_hidden {
            self.persistence = earlier.persistence.clone();
            self.sync_test_key.clone_from(&earlier.sync_test_key);
        }
    }

    /// Each denied `CONFIG` adds to the server's ACL log, which operators alert on. It is repeated only while a grant could end
    /// a warning.
    pub fn should_read_config(&self, address: &Address, durability: Durability) -> bool {
        !self.is_config_hidden || self.sync_verdict(address, durability).is_err()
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
        if durability == Durability::None || is_managed(address, durability) {
            return Ok(());
        }
        if self.is_writing_first_file && self.persistence != Persistence::Off {
            return Err("this server has not finished writing its append-only file; wait, and do not restart it".into());
        }

        let (setting, alternative) = match (&self.persistence, self.sync_verdict(address, durability)) {
            // Nodes must be able to start and drain a full server.
            (_, Ok(_)) | (Persistence::Untested, _) => return Ok(()),
            (Persistence::Off, _) => ("appendonly no", String::new()),
            (Persistence::Deferred(setting), _) => {
                (setting.as_str(), format!("To accept that loss and still wait for replicas, add accept-unsynced to {SETTING}. "))
            }
            (_, Err(risk)) => return Err(risk),
        };

        // Replicas do not help: a primary that restarts before a failover replaces their data with its own.
        // The order matters: a server that first gets `appendonly yes` at a restart ignores its saved data.
        Err(format!(
            "a crash of this server would lose confirmed messages ({setting}). On each Redis server, run \
             `CONFIG SET appendonly yes appendfsync always no-appendfsync-on-rewrite no`. When `INFO persistence` shows no rewrite, \
             run `CONFIG REWRITE`, or add those settings where the server is started. If the server has just restarted without its \
             earlier append-only file, start it with those settings instead. If a managed service keeps the data by its own means, \
             add persistence=managed to BROKER_URL. {alternative}Only for disposable data, set DURABILITY=none"
        ))
    }

    /// `Ok` has the declaration that the server's persistence rests on, if it is not verified. `Err` is the risk.
    fn sync_verdict(&self, address: &Address, durability: Durability) -> Result<Option<&'static str>, String> {
        let accepts_unsynced = address.declarations.accepts_unsynced && durability != Durability::Fsync;
        let hint = if durability == Durability::Fsync { "" } else { MANAGED };

        match &self.persistence {
            Persistence::Always => Ok(None),
            Persistence::Deferred(_) | Persistence::Unverified | Persistence::Untested if accepts_unsynced => {
                Ok(Some("the loss of unsynced writes in a crash of Redis is accepted (accept-unsynced)"))
            }
            Persistence::Deferred(setting) => {
                Err(format!("a crash of Redis loses recent writes ({setting}): set {SYNC_SETTINGS}"))
            }
            _ if is_managed(address, durability) => Ok(Some("a service keeps the data of Redis (persistence=managed)")),
            Persistence::Off => Err(format!("a restart of Redis loses messages (appendonly no): set appendonly yes{hint}")),
            _ if address.declarations.always_syncs => Ok(Some("Redis syncs every write (appendfsync-always)")),
            Persistence::Unverified | Persistence::Untested => Err(format!(
                "fsync cannot be verified, because Redis denies CONFIG GET, and WAITAOF (7.2 or newer) does not prove it: set \
                 {SYNC_SETTINGS}, and then add appendfsync-always to {SETTING} or allow CONFIG GET{hint}"
            )),
        }
    }

    /// The guarantee on this server if it has `replicas` replicas to wait for. With `expects_failover`, it should have one.
    pub fn guarantee(&self, address: &Address, durability: Durability, replicas: u32, expects_failover: bool) -> Guarantee {
        let (mut risks, mut declared) = (Vec::new(), Vec::new());
        let awaited = if durability == Durability::None { 0 } else { replicas.max(durability.minimum_replicas()) };
        if awaited < replicas {
            risks.push(
                "a Redis failover loses recent writes, because DURABILITY=none does not wait for replicas: unset it".into(),
            );
        }
        if let Some(policy) = &self.eviction {
            risks.push(format!("Redis evicts messages (maxmemory-policy {policy}): set noeviction"));
        }
        match self.sync_verdict(address, durability) {
            Ok(claim) => declared.extend(claim.map(str::to_owned)),
            Err(risk) => risks.push(risk),
        }
        if expects_failover && self.replication.online() == 0 {
            risks.push(NO_FAILOVER.into());
        }

        Guarantee { fsync: self.persistence == Persistence::Always, replicas: awaited, risks, declared }
    }
}

const MANAGED: &str = "; if a managed service keeps the data by its own means, add persistence=managed to BROKER_URL";
const SYNC_SETTINGS: &str = "appendonly yes and appendfsync always, with no-appendfsync-on-rewrite no";
const NO_FAILOVER: &str =
    "no failover is possible, because a Redis primary has no connected replica: start or replace its replica";

fn is_managed(address: &Address, durability: Durability) -> bool {
    address.has_managed_persistence && durability != Durability::Fsync
}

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
