//! What a confirmed write survives, given the server's settings. The schema's `begin_write` enforces it at each write.

use tokio_postgres::Row;

use super::{
    commits,
    connection::{Connection, unsigned},
};
pub use crate::broker::durability::Durability;
use crate::broker::{EngineError, Guarantee};

/// Uses only what an unprivileged role can see, which does not include whether a standby is synchronous.
pub const SETTINGS: &str = "
    SELECT current_setting('fsync')::bool AS fsync, current_setting('synchronous_standby_names') AS standby_names,
           coalesce(array_agg(coalesce(application_name, '')), '{}') AS senders,
           greatest(count(*) FILTER (WHERE application_name <> 'pg_basebackup' AND NOT EXISTS
                        (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical')),
                    (SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary)) AS standbys
    FROM pg_stat_replication";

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
    pub(in crate::broker::postgres) async fn check(self, connection: &Connection) -> Result<Guarantee, EngineError> {
        let guarantee = self.guarantee(&connection.row(self.settings_query(), &[]).await?)?;
        if guarantee.replicas > 0 {
            commits::check(connection).await?;
        }
        Ok(guarantee)
    }

    /// Judges only the settings, in a row that has the columns of [`Self::settings_query`].
    pub(in crate::broker::postgres) fn guarantee(self, row: &Row) -> Result<Guarantee, EngineError> {
        if self == Self::None {
            let risk = "DURABILITY is none, so a crash or failover of PostgreSQL can lose confirmed messages; unset DURABILITY";
            return Ok(Guarantee { risks: vec![risk.into()], ..Guarantee::default() });
        }
        let fsync: bool = row.try_get("fsync")?;
        let names = row.try_get("standby_names")?;
        let replicas = synchronous_standbys(names);
        let senders = row.try_get::<_, Vec<&str>>("senders")?.into_iter().filter(|sender| is_listed(names, sender)).count();

        let problem = match self {
            Self::Fsync | Self::Replicas(_) if !fsync => {
                "DURABILITY requires fsync = on, but the server runs with fsync = off".into()
            }
            Self::Replicas(wanted) if replicas < wanted => {
                format!("DURABILITY is replicas:{wanted}, but synchronous_standby_names waits for {replicas} standbys")
            }
            // Each further commit would occupy a server process until a standby returns.
            _ if senders < replicas as usize => {
                format!("synchronous_standby_names waits for {replicas} standbys, but {senders} are connected")
            }
            _ => return Ok(Guarantee { fsync, replicas, risks: risks(fsync, replicas == 0 && unsigned(row, "standbys")? > 0) }),
        };
        Err(EngineError::Unavailable(format!("PostgreSQL: {problem}")))
    }
}

fn risks(fsync: bool, asynchronous: bool) -> Vec<String> {
    let power = "PostgreSQL runs with fsync = off, so a power failure can lose confirmed messages; set fsync = on";
    let failover = "PostgreSQL replicates asynchronously, so a failover can lose confirmed messages; \
                    set synchronous_standby_names, for example to 'ANY 1 (*)'";
    [(!fsync, power), (asynchronous, failover)].into_iter().filter(|(applies, _)| *applies).map(|(_, risk)| risk.into()).collect()
}

/// The number of standbys that a value of `synchronous_standby_names` waits for.
pub fn synchronous_standbys(names: &str) -> u32 {
    let count = names
        .split_once('(')
        .and_then(|(method, _)| method.split_whitespace().last()?.parse().ok().filter(|_| !method.contains('"')));
    count.unwrap_or(u32::from(!names.trim().is_empty()))
}

/// Whether a value of `synchronous_standby_names` may include a sender. It errs towards yes, because a wrong no would be an outage
/// and a wrong yes ends with the first stalled commit.
fn is_listed(names: &str, sender: &str) -> bool {
    let names = names.to_ascii_lowercase();
    let sender = sender.to_ascii_lowercase();
    names.contains('*')
        || names.contains(&format!("\"{}\"", sender.replace('"', "\"\"")))
        || names.split(|c: char| c.is_whitespace() || "(),".contains(c)).any(|name| !name.is_empty() && name == sender)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_are_matched_by_name() {
        for names in ["db2", "db1,DB2", "ANY 1(db1, db2)", "FIRST 1 (\"Db2\")", "*", "2 (db1, \"*\")"] {
            assert!(is_listed(names, "dB2"), "{names}");
        }
        for names in ["", "db", "db22", "ANY 1 (\"db2-a\", db1)"] {
            assert!(!is_listed(names, "db2") && !is_listed(names, ""), "{names}");
        }
        assert!(is_listed(r#"ANY 1 ("a, ""b"" (c)")"#, r#"a, "b" (c)"#));
    }
}
