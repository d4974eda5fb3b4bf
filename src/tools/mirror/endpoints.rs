//! The source and the destination: their options, and connections for any number of routes.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use clap::Args;

use super::{
    error::Result,
    schemas::Catalog,
    side::{Role, Side},
};
use crate::tools::client::{Connection, Dialer, Target};

/// Google allows 100 concurrent calls on a connection, and further calls wait without an error. Half of that leaves room for
/// streams that are being replaced.
const STREAMS_PER_CONNECTION: usize = 50;
/// Bounds on the connections for unary calls, which never share one with streams.
const UNARY_CONNECTIONS: (usize, usize) = (2, 16);

#[derive(Debug, Clone, Args)]
pub(super) struct Endpoints {
    /// Source endpoint: a URL or HOST:PORT
    #[arg(long, value_name = "URL")]
    from: String,

    /// Destination endpoint: a URL or HOST:PORT
    #[arg(long, value_name = "URL")]
    to: String,

    /// CA certificates for the source (PEM)
    #[arg(long, value_name = "FILE")]
    from_ca_file: Option<PathBuf>,

    /// Service account key for the source, from Google or `landline keys create`
    #[arg(long, value_name = "FILE")]
    from_key_file: Option<PathBuf>,

    /// Use Google's Application Default Credentials for the source
    #[arg(long, conflicts_with = "from_key_file")]
    from_google_auth: bool,

    /// CA certificates for the destination (PEM)
    #[arg(long, value_name = "FILE")]
    to_ca_file: Option<PathBuf>,

    /// Service account key for the destination
    #[arg(long, value_name = "FILE")]
    to_key_file: Option<PathBuf>,

    /// Use Google's Application Default Credentials for the destination
    #[arg(long, conflicts_with = "to_key_file")]
    to_google_auth: bool,

    /// A topic's mirror subscription is named with this prefix and the topic's ID
    #[arg(long, default_value = "landline-mirror-")]
    pub prefix: String,
}

impl Endpoints {
    /// Returns the source and the destination.
    pub async fn connect(&self) -> Result<(Side, Side)> {
        let from =
            Target { ca_file: self.from_ca_file.clone(), key_file: self.from_key_file.clone(), ..Target::plain(&self.from) };
        let to = Target { ca_file: self.to_ca_file.clone(), key_file: self.to_key_file.clone(), ..Target::plain(&self.to) };

        let source = Side::connect(Role::Source, from, self.from_google_auth).await?;
        let destination = Side::connect(Role::Destination, to, self.to_google_auth).await?;
        Ok((source, destination))
    }
}

/// Connections that are handed out in turn.
pub(super) struct Pool {
    connections: Vec<Connection>,
    taken: AtomicUsize,
}

impl Pool {
    fn new(dialer: &Dialer, size: usize) -> Self {
        Self { connections: (0..size.max(1)).map(|_| dialer.open()).collect(), taken: AtomicUsize::new(0) }
    }

    pub fn take(&self) -> Connection {
        self.connections[self.taken.fetch_add(1, Relaxed) % self.connections.len()].clone()
    }
}

/// The connections that the routes of one direction share.
pub(super) struct Links {
    pub streams: Pool,
    pub source: Pool,
    pub destination: Pool,
    pub source_catalog: Catalog,
    pub destination_catalog: Catalog,
}

impl Links {
    pub fn new(from: &Side, to: &Side, streams: usize) -> Arc<Self> {
        let needed = streams.div_ceil(STREAMS_PER_CONNECTION).max(2);
        let unary = needed.clamp(UNARY_CONNECTIONS.0, UNARY_CONNECTIONS.1);
        Arc::new(Self {
            streams: Pool::new(&from.dialer, needed),
            source: Pool::new(&from.dialer, unary),
            destination: Pool::new(&to.dialer, unary),
            source_catalog: Catalog::of(from),
            destination_catalog: Catalog::of(to),
        })
    }
}
