//! What a confirmed write survives, given the server's settings. The schema's `begin_write` enforces it at each write.

use tokio_postgres::Row;

use super::{
    commits,
    connection::Connection,
    standbys::{Role, Sender, StandbyNames},
    url::Url,
};
pub use crate::broker::common::durability::Durability;
use crate::broker::{EngineError, Guarantee};

/// Any role may run this. The columns that describe a sender's progress are null without `pg_read_all_stats`. Only a logical client
/// connects to a database, and it has no active slot while it takes its first snapshot.
pub const SETTINGS: &str = "
    SELECT current_setting('fsync')::bool AS fsync, current_setting('synchronous_standby_names') AS standby_names,
           coalesce(array_agg(coalesce(application_name, '')), '{}') AS senders,
           coalesce(array_agg((SELECT datid FROM pg_stat_get_activity(r.pid)) IS NOT NULL), '{}') AS are_logical,
           coalesce(array_agg(coalesce(slot_name::text, '')), '{}') AS slots,
           coalesce(array_agg(state IS NOT NULL), '{}') AS are_visible,
           coalesce(array_agg(flush_lsn IS NOT NULL), '{}') AS have_flushed,
           coalesce(array_agg(replay_lsn IS NOT NULL), '{}') AS have_replayed,
           coalesce(array_agg(r.pid IN (SELECT pid FROM pg_stat_progress_basebackup)), '{}') AS are_backups,
           ARRAY(SELECT slot_name::text FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary) AS physical_slots
    FROM pg_stat_replication r LEFT JOIN pg_replication_slots ON active_pid = r.pid";

const NAME_STANDBYS: &str = "list only the standbys in synchronous_standby_names, as in 'ANY 1 (db2, db3)'";
/// It gives no example, because a name that no standby has would block every commit on the server.
const WAIT_FOR_STANDBYS: &str = "list each standby's application_name from pg_stat_replication in synchronous_standby_names, or add \
    failover=managed to the URL if no such standby is promoted automatically";

fn failover_loss(cause: &str, remedy: &str) -> String {
    format!("{cause}, so a failover can lose confirmed messages; {remedy}")
}

impl Durability {
    /// The argument of `begin_write`.
    pub(in crate::broker::postgres) fn argument(self) -> Option<i32> {
        match self {
            Self::AsConfigured => None,
            Self::None => Some(-1),
            Self::Fsync => Some(0),
            Self::Replicas(count) => Some(count.cast_signed()),
        }
    }

    /// Returns one row with the settings that matter at this level.
    pub(in crate::broker::postgres) fn settings_query(self) -> &'static str {
        if self == Self::None { "SELECT" } else { SETTINGS }
    }

    /// Fails if the server cannot confirm writes at this level now.
    pub(in crate::broker::postgres) async fn check(self, url: &Url, connection: &Connection) -> Result<Guarantee, EngineError> {
        self.check_row(url, connection, &connection.row(self.settings_query(), &[]).await?).await
    }

    /// The same for a caller that has a row with the columns of [`Self::settings_query`].
    pub(in crate::broker::postgres) async fn check_row(
        self,
        url: &Url,
        connection: &Connection,
        row: &Row,
    ) -> Result<Guarantee, EngineError> {
        let guarantee = self.guarantee(url, row)?;
        if self != Self::None && StandbyNames::parse(row.try_get("standby_names")?).awaited > 0 {
            commits::check(connection).await?;
        }
        Ok(guarantee)
    }

    /// Judges only the settings, in a row that has the columns of [`Self::settings_query`].
    pub(in crate::broker::postgres) fn guarantee(self, url: &Url, row: &Row) -> Result<Guarantee, EngineError> {
        if self == Self::None {
            let risk = "DURABILITY is none, so a crash or failover of PostgreSQL can lose confirmed messages; unset DURABILITY";
            return Ok(Guarantee { risks: vec![risk.into()], ..Guarantee::default() });
        }

        let server = Configuration::read(url, row)?;
        match server.problem(self) {
            Some(problem) => Err(EngineError::Unavailable(format!("PostgreSQL: {problem}"))),
            None => Ok(Guarantee {
                fsync: server.fsync,
                replicas: server.replicas(),
                risks: server.risks(self),
                declared: server.declared(),
            }),
        }
    }

    /// Why a new store or export must not use the server, given the same row.
    pub(in crate::broker::postgres) fn objection(self, url: &Url, row: &Row) -> Result<Option<String>, EngineError> {
        if self == Self::None {
            return Ok(None);
        }

        let server = Configuration::read(url, row)?;
        let power_failure = server.power_failure_risk().filter(|_| server.names.awaited == 0);
        // A slot without a client is no evidence of a standby.
        let may_fail_over = server.senders.iter().any(Sender::may_be_standby) && !url.has_managed_failover;
        let failover = server.failover_risk().filter(|_| may_fail_over);

        Ok(power_failure.into_iter().chain(failover).reduce(|first, second| format!("{first}. {second}")))
    }
}

struct Configuration<'u> {
    url: &'u Url,
    fsync: bool,
    names: StandbyNames,
    senders: Vec<Sender>,
    physical_slots: Vec<String>,
}

impl<'u> Configuration<'u> {
    fn read(url: &'u Url, row: &Row) -> Result<Self, EngineError> {
        Ok(Self {
            url,
            fsync: row.try_get("fsync")?,
            names: StandbyNames::parse(row.try_get("standby_names")?),
            senders: Sender::all(row, &url.declarations.archivers)?,
            physical_slots: row.try_get("physical_slots")?,
        })
    }

    /// The senders whose confirmations the server accepts.
    fn confirming(&self) -> impl Iterator<Item = &Sender> {
        self.senders.iter().filter(|sender| sender.role != Role::Passive && self.names.matches(&sender.name))
    }

    /// Those of them that cannot be promoted.
    fn substitutes(&self) -> impl Iterator<Item = &Sender> {
        self.confirming().filter(|sender| !sender.may_be_standby())
    }

    /// How many standbys have a confirmed commit, if every substitute has confirmed it first.
    fn replicas(&self) -> u32 {
        self.names.awaited.saturating_sub(self.substitutes().count() as u32)
    }

    fn substitution(&self) -> Option<String> {
        let mut clients: Vec<_> = self.substitutes().map(Sender::to_string).collect();
        clients.sort();
        (!clients.is_empty()).then(|| format!("{} can confirm commits and cannot be promoted", clients.join(" and ")))
    }

    /// Why the server cannot confirm writes at this level.
    fn problem(&self, durability: Durability) -> Option<String> {
        let awaited = self.names.awaited;
        let connected = self.confirming().count();

        Some(match durability {
            Durability::Fsync | Durability::Replicas(_) if !self.fsync => {
                "DURABILITY requires fsync = on, but the server runs with fsync = off".into()
            }
            Durability::Replicas(wanted) if awaited < wanted => {
                format!("DURABILITY is replicas:{wanted}, but synchronous_standby_names waits for {awaited} standbys")
            }
            Durability::Replicas(wanted) if self.replicas() < wanted => {
                format!("DURABILITY is replicas:{wanted}, but {}; {NAME_STANDBYS}", self.substitution()?)
            }
            // Each further commit would occupy a server process until a standby returns.
            _ if connected < awaited as usize => {
                format!("synchronous_standby_names waits for {awaited} standbys, but {connected} are connected")
            }
            _ => return None,
        })
    }

    fn power_failure_risk(&self) -> Option<String> {
        (!self.fsync && !self.url.declarations.has_managed_storage).then(|| {
            format!(
                "PostgreSQL runs with fsync = off, so a power failure can lose confirmed messages; set fsync = on, or add \
                 managed-storage to {} if a service keeps commits by its own means",
                self.url.declared_in
            )
        })
    }

    /// The slots that a standby uses, or may return to.
    fn standby_slots(&self) -> impl Iterator<Item = &String> {
        self.physical_slots.iter().filter(|slot| {
            let is_in_use_by_archiver = self.senders.iter().any(|sender| sender.is_archiver && sender.slot == **slot);
            !is_in_use_by_archiver && !self.url.declarations.archivers.contains(*slot)
        })
    }

    fn is_asynchronous(&self) -> bool {
        self.names.awaited == 0 && (self.standby_slots().next().is_some() || self.senders.iter().any(Sender::may_be_standby))
    }

    /// Asks about archivers first, because waiting for one would make every commit on the server depend on it.
    fn asynchronous_remedy(&self) -> String {
        let is_standbys = |slot: &str| self.senders.iter().any(|sender| sender.role == Role::Standby && sender.slot == slot);
        let without_slot =
            self.senders.iter().filter(|sender| sender.role == Role::Hidden && !self.physical_slots.contains(&sender.slot));
        let unknown =
            self.standby_slots().filter(|slot| !is_standbys(slot.as_str())).chain(without_slot.map(|sender| &sender.name));

        let mut declarations: Vec<_> = unknown.filter(|name| !name.is_empty()).map(|name| format!("archiver:{name}")).collect();
        declarations.sort();
        declarations.dedup();
        if declarations.is_empty() {
            return WAIT_FOR_STANDBYS.into();
        }

        format!(
            "if a client or slot only archives the WAL, add it to {} ({}); otherwise {WAIT_FOR_STANDBYS}",
            self.url.declared_in,
            declarations.join(", ")
        )
    }

    /// Why a commit can be confirmed before any standby has it.
    fn failover_risk(&self) -> Option<String> {
        if self.is_asynchronous() && !self.url.has_managed_failover {
            return Some(failover_loss("PostgreSQL replicates asynchronously", &self.asynchronous_remedy()));
        }
        self.substitution().filter(|_| self.replicas() == 0).map(|substitution| failover_loss(&substitution, NAME_STANDBYS))
    }

    fn risks(&self, durability: Durability) -> Vec<String> {
        let mut risks = Vec::from_iter(self.power_failure_risk());
        risks.extend(self.failover_risk());

        let mut failover = |cause: &str, remedy: &str| risks.push(failover_loss(cause, remedy));
        // A client can connect between two checks, and confirm the commits that are waiting.
        if self.names.has_wildcard() {
            failover("the * in synchronous_standby_names lets any replication client confirm commits", NAME_STANDBYS);
        }
        if matches!(durability, Durability::Replicas(_)) && self.confirming().any(|sender| sender.role == Role::Hidden) {
            failover("this role cannot see whether standbys or other clients confirm commits", "grant it pg_read_all_stats");
        }
        risks
    }

    /// The declarations that apply to the server as it is now.
    fn declared(&self) -> Vec<String> {
        let mut declared = Vec::new();
        if !self.fsync && self.url.declarations.has_managed_storage {
            declared.push("PostgreSQL's storage keeps commits without fsync (managed-storage)".into());
        }
        if self.url.has_managed_failover && self.is_asynchronous() {
            declared.push("no asynchronous standby is promoted automatically (failover=managed)".into());
        }

        let is_present = |name: &&String| {
            self.physical_slots.contains(*name) || self.senders.iter().any(|sender| sender.is_archiver && sender.name == **name)
        };
        let archivers = self.url.declarations.archivers.iter().filter(is_present);
        declared.extend(archivers.map(|name| format!("{name:?} only archives the WAL (archiver:{name})")));
        declared
    }
}
