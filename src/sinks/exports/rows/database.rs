//! The PostgreSQL schema that stands for a dataset. Names reach SQL only as parameters, or quoted by the server.

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use futures::{
    SinkExt, TryStreamExt,
    future::{join3, maybe_done},
};
use tokio::runtime::Handle;
use tokio_postgres::{
    Client, Error,
    error::SqlState,
    types::{Format, IsNull, ToSql, Type, to_sql_checked},
};

use super::{blame::Rejection, layout::Row, table::Table};
use crate::{
    broker::{
        Findings,
        factory::{
            declarations::Declarations,
            external_postgres::{DURABLE_COMMIT, Server, Session, describe, mark},
        },
    },
    model::export::{Fault, FaultKind},
};

const CHUNK_BYTES: usize = 64 << 10;
const MAX_PARAMETERS: usize = i16::MAX as usize;
/// With more subtransactions in one transaction, all sessions of the server slow down.
pub(super) const MAX_SEPARATE_ROWS: usize = 60;

/// Everything is local to the transaction, so that it works through a transaction pooler. The lock timeout keeps a locked table
/// from holding the connections that other tables need.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO, YMD'; SET LOCAL lock_timeout = '2s'; \
    SET LOCAL statement_timeout = '60s'; SET LOCAL idle_in_transaction_session_timeout = '60s'";

pub(in crate::sinks::exports) struct Database {
    server: Server,
    schema: String,
}

/// How a transaction ends.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Ending {
    Commit,
    /// The rows are only tried.
    Rollback,
}

fn kind_of(code: Option<&SqlState>) -> FaultKind {
    match code.map_or("", SqlState::code) {
        "42501" | "28000" | "28P01" => FaultKind::PermissionDenied,
        "3D000" => FaultKind::NotFound,
        _ => FaultKind::Unavailable,
    }
}

/// The server's message is kept apart, because a trigger's error can quote a row.
fn fault(error: &Error) -> Fault {
    match error.code() {
        Some(code) => {
            kind_of(Some(code)).because(format!("PostgreSQL returned SQLSTATE {}", code.code())).quoting(&describe(error))
        }
        None => FaultKind::Unavailable.because(format!("PostgreSQL: {}", describe(error))),
    }
}

/// Returns the connection to the pool if its work succeeded.
fn finish<T>(session: Session, result: Result<T, Error>) -> Result<T, Fault> {
    result.inspect(|_| session.release()).map_err(|error| fault(&error))
}

impl Database {
    pub fn new(url: &str, schema: String, declarations: Declarations) -> Result<Self, String> {
        Ok(Self { server: Server::new(url, declarations, Handle::current())?, schema })
    }

    pub fn check_files(&self) -> Result<(), String> {
        self.server.check_files()
    }

    pub fn findings(&self) -> Findings {
        self.server.findings()
    }

    async fn session(&self) -> Result<Session, Fault> {
        self.server.session().await.map_err(|error| kind_of(error.sql_state.as_ref()).because(error.message))
    }

    pub(super) async fn describe(&self, table: &str) -> Result<Table, Fault> {
        let session = self.session().await?;
        let result = Table::describe(session.client(), &self.schema, table).await;
        finish(session, result)?
    }

    pub(super) async fn check_permissions(&self, table: &Table, unfilled: &[String]) -> Result<(), Fault> {
        let session = self.session().await?;
        let result = table.check_permissions(session.client(), unfilled).await;
        finish(session, result)?
    }

    /// Commits all rows or none.
    pub(super) async fn insert(&self, table: &Table, rows: &[&Row]) -> Result<Result<(), Rejection>, Fault> {
        let session = self.session().await?;
        let client = session.client();
        let result = async {
            client.batch_execute(&format!("{BEGIN}; {DURABLE_COMMIT}; {}", mark(&table.name))).await?;
            for run in rows.chunk_by(|a, b| a.defaults == b.defaults) {
                let names = column_names(table, run[0]);
                if table.has_row_security || names.is_empty() {
                    for rows in run.chunks(MAX_PARAMETERS / names.len().max(1)) {
                        insert(client, table, rows).await?;
                    }
                } else {
                    copy(client, &format!("COPY {} ({}) FROM STDIN", table.name, names.join(", ")), run).await?;
                }
            }
            end_if_unchanged(client, table, "COMMIT", ()).await
        };
        let result = result.await;
        self.finish_insert(session, table, result).await
    }

    /// Inserts each row that the table accepts, in one transaction and one round trip. Returns a result for each row, or the
    /// reason why a deferred constraint rejected them all.
    pub(super) async fn insert_separately(
        &self,
        table: &Table,
        rows: &[&Row],
        ending: Ending,
    ) -> Result<Result<Vec<Result<(), Rejection>>, Rejection>, Fault> {
        let (constraints, end) = match ending {
            Ending::Commit => ("", "COMMIT"),
            Ending::Rollback => ("SET CONSTRAINTS ALL IMMEDIATE;", "ROLLBACK"),
        };
        let session = self.session().await?;
        let client = session.client();
        let result = async {
            client
                .batch_execute(&format!("{BEGIN}; {DURABLE_COMMIT}; {}; {constraints} SAVEPOINT accepted", mark(&table.name)))
                .await?;
            // After a rejected row, moving the savepoint fails and the rollback undoes the row. Otherwise it undoes nothing.
            let mut attempts = Vec::with_capacity(rows.len());
            for row in rows.chunks(1) {
                let keep = client.batch_execute("RELEASE accepted; SAVEPOINT accepted");
                let mut attempt =
                    Box::pin(maybe_done(join3(insert(client, table, row), keep, client.batch_execute("ROLLBACK TO accepted"))));
                // The first poll sends the statements, which must go out in this order.
                let _ = futures::poll!(attempt.as_mut());
                attempts.push(attempt);
            }
            let mut results = Vec::with_capacity(rows.len());
            for mut attempt in attempts {
                attempt.as_mut().await;
                let Some((inserted, kept, restored)) = attempt.as_mut().take_output() else { continue };
                results.push(match inserted {
                    Ok(()) => kept.map(Ok)?,
                    Err(error) => Err(Rejection::of(&error).ok_or(error)?),
                });
                restored?;
            }
            end_if_unchanged(client, table, end, results).await
        };
        let result = result.await;
        self.finish_insert(session, table, result).await
    }

    async fn finish_insert<T>(
        &self,
        session: Session,
        table: &Table,
        result: Result<Option<T>, Error>,
    ) -> Result<Result<T, Rejection>, Fault> {
        let result = roll_back_if_rejected(session.client(), result).await;
        let is_blocked = result.as_ref().is_err_and(|error| error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE));
        let result = finish(session, result);

        // The uncommitted rows of a frozen node block the same keys of a unique index.
        if is_blocked {
            self.server.end_stalled_sessions(&table.name).await;
        }
        result?.transpose().ok_or_else(table_changed)
    }
}

/// Ends the transaction with the statement `end` and returns `done`. If an `ALTER TABLE` was committed since the table was described,
/// the rows were encoded for other types: this rolls back and returns `None`.
async fn end_if_unchanged<T>(client: &Client, table: &Table, end: &str, done: T) -> Result<Option<T>, Error> {
    if table.is_unchanged(client).await? {
        client.batch_execute(end).await.map(|()| Some(done))
    } else {
        client.batch_execute("ROLLBACK").await.map(|()| None)
    }
}

fn table_changed() -> Fault {
    FaultKind::Unavailable.because("the table's columns changed during a write")
}

async fn roll_back_if_rejected<T>(client: &Client, result: Result<T, Error>) -> Result<Result<T, Rejection>, Error> {
    match result {
        Ok(done) => Ok(Ok(done)),
        Err(error) => {
            let rejection = Rejection::of(&error).ok_or(error)?;
            client.batch_execute("ROLLBACK").await.map(|()| Err(rejection))
        }
    }
}

/// The columns that a row does not leave to their defaults.
fn column_names<'t>(table: &'t Table, row: &Row) -> Vec<&'t str> {
    let given = table.columns.iter().enumerate().filter(|(index, _)| !row.defaults.contains(index));
    given.map(|(_, column)| column.quoted.as_str()).collect()
}

async fn copy(client: &Client, sql: &str, rows: &[&Row]) -> Result<(), Error> {
    let (mut copy, mut chunk) = (pin!(client.copy_in::<_, Bytes>(sql).await?), Vec::new());
    for Row { line, .. } in rows {
        if chunk.len() + line.len() > CHUNK_BYTES && !chunk.is_empty() {
            copy.feed(std::mem::replace(&mut chunk, Vec::with_capacity(CHUNK_BYTES)).into()).await?;
        }
        chunk.extend_from_slice(line);
    }
    copy.feed(chunk.into()).await?;
    copy.finish().await.map(drop)
}

/// The rows leave the same columns to their defaults.
async fn insert(client: &Client, table: &Table, rows: &[&Row]) -> Result<(), Error> {
    let names = column_names(table, rows[0]);
    if names.is_empty() {
        return client.batch_execute(&format!("INSERT INTO {} SELECT FROM generate_series(1, {})", table.name, rows.len())).await;
    }
    let placeholders =
        |row: usize| (1..=names.len()).map(|at| format!("${}", row * names.len() + at)).collect::<Vec<_>>().join(", ");
    let values = (0..rows.len()).map(placeholders).collect::<Vec<_>>().join("), (");
    // COPY also writes the given value to an identity column.
    let sql = format!("INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE VALUES ({values})", table.name, names.join(", "));
    let fields = rows.iter().flat_map(|row| row.line[..row.line.len() - 1].split(|byte| *byte == b'\t'));
    let parameters: Vec<_> = fields.map(|field| (CopyField(field), Type::UNKNOWN)).collect();
    let mut response = pin!(client.query_typed_raw(&sql, parameters).await?);
    while response.try_next().await?.is_some() {}
    Ok(())
}

/// A field in `COPY`'s text format, as a parameter whose type the server takes from its column.
#[derive(Debug)]
struct CopyField<'a>(&'a [u8]);

impl ToSql for CopyField<'_> {
    fn to_sql(&self, _: &Type, output: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        if self.0 == b"\\N" {
            return Ok(IsNull::Yes);
        }
        let mut rest = self.0;
        while let Some(at) = rest.iter().position(|byte| *byte == b'\\') {
            output.extend_from_slice(&rest[..at]);
            output.extend_from_slice(match rest.get(at + 1) {
                Some(b'n') => b"\n",
                Some(b'r') => b"\r",
                Some(b't') => b"\t",
                _ => b"\\",
            });
            rest = rest.get(at + 2..).unwrap_or_default();
        }
        output.extend_from_slice(rest);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}
