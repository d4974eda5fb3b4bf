//! Which replication clients can confirm a commit, and which of them are servers that can be promoted.
//!
//! PostgreSQL accepts a confirmation from any client whose `application_name` matches `synchronous_standby_names`.

use std::fmt;

use tokio_postgres::Row;

use crate::broker::EngineError;

/// The default names of `pg_receivewal`, and of Barman's instance of it.
const ARCHIVERS: [&str; 2] = ["pg_receivewal", "barman_receive_wal"];
/// The default name of `pg_basebackup`, and the prefix of its temporary slot.
const BASE_BACKUP: &str = "pg_basebackup";
/// The default name of Barman's instance of it. Names identify a backup before the server reports its progress.
const BARMAN_BACKUP: &str = "barman_streaming_backup";

/// A value of `synchronous_standby_names`, which the server has validated.
pub struct StandbyNames {
    /// The number of confirmations that a commit waits for.
    pub awaited: u32,
    names: Vec<String>,
}

impl StandbyNames {
    pub fn parse(setting: &str) -> Self {
        let method = setting.split_once('(').filter(|(method, _)| !method.contains('"'));
        let count = method.and_then(|(method, _)| method.split_whitespace().last()?.parse().ok());
        let list = method.map_or(setting, |(_, list)| list);

        let mut names = Vec::new();
        let mut name = String::new();
        let mut is_quoted = false;
        let mut characters = list.chars().chain([',']).peekable();
        while let Some(character) = characters.next() {
            match character {
                '"' if is_quoted && characters.next_if_eq(&'"').is_some() => name.push('"'),
                '"' => is_quoted = !is_quoted,
                _ if is_quoted || !(character.is_ascii_whitespace() || ",)".contains(character)) => name.push(character),
                _ if name.is_empty() => {}
                _ => names.push(std::mem::take(&mut name)),
            }
        }

        Self { awaited: count.unwrap_or(u32::from(!list.trim().is_empty())), names }
    }

    pub fn has_wildcard(&self) -> bool {
        self.names.iter().any(|name| name == "*")
    }

    pub fn matches(&self, sender: &str) -> bool {
        self.has_wildcard() || self.names.iter().any(|name| name.eq_ignore_ascii_case(sender))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It replays the WAL.
    Standby,
    /// A logical subscriber, or a client for change data capture.
    Logical,
    /// It stores the WAL without replaying it.
    Archiver,
    /// It confirms nothing, or is a base backup, which does so only at the end of a WAL file.
    Passive,
    /// A physical client whose progress this role may not see.
    Hidden,
}

/// A row of `pg_stat_replication`.
pub struct Sender {
    pub name: String,
    pub role: Role,
    /// Empty if it uses none.
    pub slot: String,
    /// It only stores the WAL. One that has confirmed nothing yet has the role [`Role::Passive`].
    pub is_archiver: bool,
}

impl Sender {
    /// Reads a row with the columns of [`SETTINGS`](super::durability::SETTINGS).
    pub fn all(row: &Row, declared_archivers: &[String]) -> Result<Vec<Self>, EngineError> {
        let names: Vec<String> = row.try_get("senders")?;
        let slots: Vec<&str> = row.try_get("slots")?;
        let are_logical: Vec<bool> = row.try_get("are_logical")?;
        let are_visible: Vec<bool> = row.try_get("are_visible")?;
        let have_flushed: Vec<bool> = row.try_get("have_flushed")?;
        let have_replayed: Vec<bool> = row.try_get("have_replayed")?;
        let are_backups: Vec<bool> = row.try_get("are_backups")?;

        let is_named_archiver = |index: usize, name: &str| {
            ARCHIVERS.contains(&name) || declared_archivers.iter().any(|declared| declared == name || declared == slots[index])
        };
        let role = |index: usize, name: &str| match (are_visible[index], have_flushed[index], have_replayed[index]) {
            _ if are_logical[index] => Role::Logical,
            (true, _, true) => Role::Standby,
            _ if are_backups[index] || [BASE_BACKUP, BARMAN_BACKUP].contains(&name) => Role::Passive,
            _ if slots[index].starts_with(BASE_BACKUP) => Role::Passive,
            (true, false, false) => Role::Passive,
            (true, true, false) => Role::Archiver,
            (false, ..) if is_named_archiver(index, name) => Role::Archiver,
            (false, ..) => Role::Hidden,
        };
        let sender = |(index, name): (usize, String)| {
            let role = role(index, &name);
            let is_archiver = role == Role::Archiver || (role == Role::Passive && is_named_archiver(index, &name));
            Self { name, role, slot: slots[index].to_owned(), is_archiver }
        };
        Ok(names.into_iter().enumerate().map(sender).collect())
    }

    pub fn may_be_standby(&self) -> bool {
        matches!(self.role, Role::Standby | Role::Hidden)
    }
}

impl fmt::Display for Sender {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.role {
            Role::Logical => "logical replication client",
            Role::Archiver => "WAL archiver",
            Role::Standby | Role::Passive | Role::Hidden => "replication client",
        };
        write!(formatter, "the {kind} {:?}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_are_matched_by_name() {
        let matches = |names, sender| StandbyNames::parse(names).matches(sender);
        for names in ["db2", "db1,DB2", "ANY 1(db1, db2)", "FIRST 1 (\"Db2\")", "*", "2 (db1, \"*\")"] {
            assert!(matches(names, "dB2"), "{names}");
        }
        for names in ["", "db", "db22", "ANY 1 (\"db2-a\", db1)", "\"a db2 b\"", "\"db*\""] {
            assert!(!matches(names, "db2") && !matches(names, ""), "{names}");
        }
        assert!(matches(r#"ANY 1 ("a, ""b"" (c)")"#, r#"a, "b" (c)"#));
        assert!(!matches("FIRST 1 (db2)", "first") && !matches("FIRST 1 (db2)", "1"));
    }
}
