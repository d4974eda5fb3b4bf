//! `landline healthcheck`: asks a running server over gRPC, for container probes.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::Args;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::{
    Status,
    transport::{self, Channel, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use super::CommandError;
use crate::{
    model::text::with_causes,
    settings::Config,
    tls::{Client, Trust},
    util::task,
};

/// Arguments of `landline healthcheck`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Healthcheck {
    /// Port of the node on this machine. Overrides PORT (8085)
    #[arg(long, value_name = "PORT", conflicts_with = "address")]
    pub port: Option<u16>,

    /// Address of the node; defaults to BIND and PORT
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,

    /// Use TLS; the default if TLS_CERT_FILE is set
    #[arg(long)]
    pub tls: bool,

    /// CA certificates (PEM). By default the node must present TLS_CERT_FILE or, if that is not set, a certificate that the
    /// system trusts
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,

    /// Client certificate, PEM, for a server that requires one
    #[arg(long, value_name = "FILE", requires = "key_file")]
    pub cert_file: Option<PathBuf>,

    /// Private key of the client certificate, PEM
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub key_file: Option<PathBuf>,

    /// Request timeout
    #[arg(long, value_name = "SECONDS", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub timeout_seconds: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HealthError {
    #[error("not an address: {0}")]
    InvalidAddress(#[source] transport::Error),
    #[error("{}", with_causes(.0))]
    Connection(#[source] transport::Error),
    #[error("{}", .0.message())]
    Request(#[source] Status),
    #[error("no response within {seconds} s")]
    Timeout { seconds: u64 },
    #[error("{}", .0.as_str_name())]
    NotServing(ServingStatus),
}

/// Prints the status.
///
/// # Errors
/// [`CommandError::Unhealthy`] when the server can't be reached in time or does not serve.
pub(crate) fn run(check: &Healthcheck, mut config: Config) -> Result<(), CommandError> {
    config.api.port = check.port.unwrap_or(config.api.port);
    let address = check.address.clone().unwrap_or_else(|| local_address(&config));
    let client = client(check, &config)?;
    let runtime = crate::cli::runtime()?;
    let limit = Duration::from_secs(check.timeout_seconds);
    let status = task::block_on(&runtime, async { tokio::time::timeout(limit, ask(&address, client)).await });

    let source = match status {
        Ok(Ok(ServingStatus::Serving)) => {
            println!("{address}: SERVING");
            return Ok(());
        }
        Ok(Ok(other)) => HealthError::NotServing(other),
        Ok(Err(error)) => error,
        Err(_) => HealthError::Timeout { seconds: check.timeout_seconds },
    };
    Err(CommandError::Unhealthy { address, source })
}

/// The client's end of TLS, if it is spoken.
fn client(check: &Healthcheck, config: &Config) -> Result<Option<Client>, CommandError> {
    if !(check.tls || check.ca_file.is_some() || config.api.tls.is_set()) {
        return Ok(None);
    }
    let identity = check.cert_file.as_deref().zip(check.key_file.as_deref());
    let trust = match &check.ca_file {
        Some(path) => Trust::Roots(path.clone()),
        None if config.api.tls.is_set() => return Ok(Some(Client::for_probe(&config.api.tls.certificate, identity)?)),
        None => Trust::System,
    };
    Ok(Some(Client::new(&trust, identity)?))
}

async fn connect(address: &str, client: Option<Client>) -> Result<Channel, HealthError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(HealthError::InvalidAddress)?;
    let connected = match client {
        None => endpoint.connect().await,
        Some(client) => {
            let connector = tower::service_fn(move |address| {
                let client = client.clone();
                async move { client.connect(address).await.inspect(|stream| warn_of_expiry(stream.inner())) }
            });
            endpoint.connect_with_connector(connector).await
        }
    };
    connected.map_err(HealthError::Connection)
}

/// This is no failure, because readiness probes run the command, and clients that are connected already still work.
fn warn_of_expiry(stream: &TlsStream<TcpStream>) {
    if let Some(expiration) = Client::expiration(stream) {
        eprintln!("landline: warning: clients cannot connect, because {expiration}");
    }
}

async fn ask(address: &str, client: Option<Client>) -> Result<ServingStatus, HealthError> {
    let channel = connect(address, client).await?;
    let answer = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
    answer.map(|answer| answer.into_inner().status()).map_err(HealthError::Request)
}

/// Where a server with these settings is reached from the same machine.
pub(super) fn local_address(config: &Config) -> String {
    let ip = match config.api.bind.addresses.first() {
        Some(IpAddr::V4(ip)) if !ip.is_unspecified() => ip.to_string(),
        Some(IpAddr::V6(ip)) if !ip.is_unspecified() => format!("[{ip}]"),
        Some(IpAddr::V6(_)) => "[::1]".into(),
        _ => "127.0.0.1".into(),
    };
    format!("{ip}:{}", config.api.port)
}
