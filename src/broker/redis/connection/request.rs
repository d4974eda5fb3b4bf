//! One request on one connection, and how it can fail.

use redis::{Cmd, Pipeline, RedisError, Value, aio::MultiplexedConnection};

/// Why a call failed.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// It never reached a server.
    Unsent(String),
    /// It was sent and the answer never came: it was carried out or not.
    Lost(String),
    /// The code and text of an error from the server. Only a function that fails midway, as on corrupt data, has written anything.
    Refused(String, String),
}

impl Failure {
    /// Whether Redis rejected the request because it has reached `maxmemory`.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Refused(code, text) if code == "OOM" || (!code.starts_with("LL") && text.contains("OOM ")))
    }
}

/// Commands that go to one server together.
pub enum Request {
    One(Cmd),
    /// One after the other; answers one value each.
    Many(Vec<Cmd>),
    /// The same, but the error of a command is its value and does not fail the request.
    Independent(Vec<Cmd>),
    /// All or nothing; answers one value each.
    Atomic(Transaction),
}

impl Request {
    pub fn atomic(commands: Vec<Cmd>) -> Self {
        let mut pipeline = Pipeline::with_capacity(commands.len());
        pipeline.atomic();
        for command in commands {
            pipeline.add_command(command);
        }
        Self::Atomic(Transaction(pipeline))
    }

    pub fn commands(&self) -> Vec<&Cmd> {
        match self {
            Self::One(one) => vec![one],
            Self::Many(many) | Self::Independent(many) => many.iter().collect(),
            Self::Atomic(Transaction(pipeline)) => pipeline.cmd_iter().collect(),
        }
    }

    pub fn into_commands(self) -> Vec<Cmd> {
        match self {
            Self::One(one) => vec![one],
            several => several.commands().into_iter().cloned().collect(),
        }
    }

    /// A transaction also has the responses to `MULTI` and `EXEC`. All are read, because that to `EXEC` does not say why a command
    /// was rejected.
    fn response_count(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(many) | Self::Independent(many) => many.len(),
            Self::Atomic(Transaction(pipeline)) => pipeline.len() + 2,
        }
    }

    /// `ASKING` applies only to the next command or transaction, so other requests are split before they are redirected.
    fn to_pipeline(&self, asking: bool) -> Pipeline {
        let is_atomic = matches!(self, Self::Atomic(_));
        let mut pipeline = Pipeline::with_capacity(self.response_count() + 1);
        if asking {
            pipeline.cmd("ASKING");
        }

        if is_atomic {
            pipeline.cmd("MULTI");
        }
        for command in self.commands() {
            pipeline.add_command(command.clone());
        }
        if is_atomic {
            pipeline.cmd("EXEC");
        }
        pipeline
    }

    /// Takes all of the request's responses.
    fn results(&self, values: Vec<Value>) -> Result<Vec<Value>, Failure> {
        match self {
            Self::Independent(_) => Ok(values),
            Self::Atomic(Transaction(commands)) => match check(values)?.into_iter().next_back() {
                Some(Value::Array(values)) if values.len() == commands.len() => check(values),
                _ => Err(Failure::Lost("a transaction returned no results".into())),
            },
            _ => check(values),
        }
    }
}

/// Commands in the form that the client library sends, which saves a copy of their payloads.
pub struct Transaction(Pipeline);

fn failure(error: &RedisError) -> Failure {
    if let Some(code) = error.code() {
        return Failure::Refused(code.to_owned(), error.detail().unwrap_or_default().to_owned());
    }
    if error.is_io_error() || error.is_connection_dropped() || error.is_timeout() || error.is_unrecoverable_error() {
        return Failure::Lost(error.to_string());
    }
    Failure::Refused("ERR".into(), error.to_string())
}

fn server_failure(error: &redis::ServerError) -> Failure {
    Failure::Refused(error.code().to_owned(), error.details().unwrap_or_default().to_owned())
}

/// The first error in an answer, at its top level.
fn check(values: Vec<Value>) -> Result<Vec<Value>, Failure> {
    match values.iter().find_map(|v| if let Value::ServerError(e) = v { Some(server_failure(e)) } else { None }) {
        Some(failure) => Err(failure),
        None => Ok(values),
    }
}

pub(super) async fn send(connection: &mut MultiplexedConnection, request: &Request, asking: bool) -> Result<Vec<Value>, Failure> {
    let count = request.response_count();
    let sent = match request {
        Request::One(one) if !asking => connection.send_packed_command(one).await.map(|v| vec![v]),
        Request::Atomic(Transaction(pipeline)) if !asking => connection.send_packed_commands(pipeline, 0, count).await,
        _ => connection.send_packed_commands(&request.to_pipeline(asking), usize::from(asking), count).await,
    };

    request.results(sent.map_err(|e| failure(&e))?)
}
