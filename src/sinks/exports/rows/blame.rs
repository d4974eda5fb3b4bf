//! Decides whether a row was rejected because of its message or because of the table.
//!
//! An error's code cannot tell: a missing relation in a trigger may depend on one field, and a violated constraint may be one that
//! no row can meet. So the code says only how much evidence is needed, and the evidence is what happens to other messages.

use std::sync::Arc;

use bytes::Bytes;
use tokio_postgres::{
    Error,
    error::{DbError, Severity},
};

use super::table::Table;
use crate::{
    broker::Leased,
    model::export::{Fault, FaultKind},
};

/// This many alike rejections without one success are more likely the table's doing than a publisher's.
const MANY: usize = 10;
const MAX_WITNESS_BYTES: usize = 256 << 10;

/// What rejected a row, from the least to the most likely to reject every row.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Obstacle {
    /// The message would fail with any table, or is a duplicate.
    Message,
    /// A value does not fit its column, or has no column, or is missing.
    Columns,
    /// A constraint, or an exception that a trigger raises on purpose.
    Constraint,
    /// Any other error in a trigger, a default or a policy.
    Statement,
    /// An earlier message may well have had a partition.
    Partition,
}

pub(super) struct Rejection {
    pub obstacle: Obstacle,
    /// `None` if PostgreSQL did not see the row.
    sql_state: Option<String>,
    /// Equal for rows that have the same problem.
    pub cause: String,
    /// May quote the message.
    pub text: String,
}

/// What became of other messages.
pub(super) enum Evidence {
    /// One from the same batch was accepted.
    Accepted,
    /// One that was written earlier was tried again.
    Witness(Result<(), Rejection>),
    None,
}

/// What a worker knows about the rows that its table accepts.
#[derive(Default)]
pub(in crate::sinks::exports) struct History {
    /// The table when it last accepted a row, or else when it was first seen.
    table: Option<Arc<Table>>,
    /// The export was paused when this worker started, and has written nothing since.
    was_paused: bool,
    pub(super) witness: Option<Bytes>,
    /// The highest sequence number of an accepted message.
    newest_accepted: u64,
}

impl Rejection {
    pub fn local(obstacle: Obstacle, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { obstacle, sql_state: None, cause: text.clone(), text }
    }

    /// `None` for an error of the server or the connection, which says nothing about the row.
    pub fn of(error: &Error) -> Option<Self> {
        let error = error.as_db_error().filter(|error| error.parsed_severity() == Some(Severity::Error))?;
        let code = error.code().code();
        Some(Self {
            obstacle: obstacle(error)?,
            sql_state: Some(code.into()),
            cause: format!("{code} {:?} {:?}", error.constraint(), error.column()),
            text: error.message().into(),
        })
    }

    /// Why the export pauses if the table is to blame.
    pub fn fault(&self) -> Fault {
        let fault = match self.sql_state.as_deref() {
            _ if self.obstacle == Obstacle::Partition => {
                FaultKind::NotFound.because("the table has no partition for the messages")
            }
            None => FaultKind::SchemaMismatch.because("no message that was tried fits the table's columns"),
            Some(code) => {
                let kind = if code == "42501" { FaultKind::PermissionDenied } else { FaultKind::SchemaMismatch };
                kind.because(format!("the table rejects every message that was tried, with SQLSTATE {code}"))
            }
        };
        fault.quoting(&self.text)
    }
}

fn obstacle(error: &DbError) -> Option<Obstacle> {
    let code = error.code().code();
    let context = error.where_().unwrap_or_default();
    let is_input =
        (context.starts_with("COPY ") && context.contains(", column ")) || context.starts_with("unnamed portal parameter");
    Some(match (code.get(..2)?, code) {
        // A trigger can raise any code.
        _ if error.routine() == Some("exec_stmt_raise") => Obstacle::Constraint,
        // A connection or a file that a trigger uses.
        ("08" | "58", _) if context.contains("PL/pgSQL") => Obstacle::Statement,
        // The connection, a read-only or conflicting transaction, resources, locks, a cancellation, I/O and corruption.
        ("08" | "25" | "40" | "53" | "57" | "58", _) | (_, "55P03" | "XX001" | "XX002") => return None,
        _ if is_input => Obstacle::Columns,
        _ if error.routine() == Some("ExecFindPartition") => Obstacle::Partition,
        (_, "23505" | "23P01") => Obstacle::Message,
        // A sequence is exhausted.
        (_, "2200H") => Obstacle::Statement,
        ("22" | "23" | "54" | "P0", _) => Obstacle::Constraint,
        _ => Obstacle::Statement,
    })
}

impl History {
    pub fn after(fault: Option<&Fault>) -> Self {
        Self { was_paused: fault.is_some_and(|fault| fault.kind == FaultKind::SchemaMismatch), ..Self::default() }
    }

    pub(super) fn saw(&mut self, table: &Arc<Table>) {
        self.table.get_or_insert_with(|| table.clone());
    }

    pub(super) fn accepted(&mut self, table: &Arc<Table>, leased: &Leased) {
        self.table = Some(table.clone());
        self.was_paused = false;
        self.newest_accepted = self.newest_accepted.max(leased.token.sequence);
        // A copy, because the message may share a large buffer.
        if leased.message.len() <= MAX_WITNESS_BYTES {
            self.witness = Some(Bytes::copy_from_slice(&leased.message));
        }
    }

    /// `alike` is the number of messages of the batch that have the same problem.
    pub(super) fn blames_message(
        &self,
        table: &Table,
        leased: &Leased,
        rejection: &Rejection,
        alike: usize,
        evidence: &Evidence,
    ) -> bool {
        let is_overtaken = leased.token.sequence < self.newest_accepted;
        let has_changed = self.was_paused || self.table.as_ref().is_some_and(|known| known.columns != table.columns);
        match (rejection.obstacle, evidence) {
            (Obstacle::Message, _) => true,
            (_, Evidence::Witness(Err(other))) if other.cause == rejection.cause => false,
            _ if is_overtaken => true,
            (Obstacle::Partition, _) => false,
            (_, Evidence::Accepted) => true,
            (Obstacle::Statement, Evidence::Witness(_)) => alike < MANY,
            (Obstacle::Statement, Evidence::None) => false,
            (_, Evidence::Witness(_)) => true,
            (Obstacle::Columns, Evidence::None) => !has_changed,
            (Obstacle::Constraint, Evidence::None) => !has_changed && alike < MANY,
        }
    }
}
