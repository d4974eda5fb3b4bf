//! Counts and logs a listener's failed TLS handshakes.

use std::{
    io,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use rustls::{AlertDescription as Alert, Error};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};

use crate::util::retry::Throttle;

/// Allows for a few round trips, and for CPU time when many clients connect at once.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 22;

#[derive(Clone, Copy)]
enum Cause {
    ServerCertificate,
    ClientCertificate,
    Closed,
    /// A load balancer's TLS health check ends in this way.
    Reset,
    Plaintext,
    Protocol,
    Timeout,
}

/// In the order of [`Cause`].
const LABELS: [&str; 7] = ["server_certificate", "client_certificate", "closed", "reset", "plaintext", "protocol", "timeout"];

impl Cause {
    fn of(error: &io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(Error::AlertReceived(
                Alert::BadCertificate
                | Alert::CertificateExpired
                | Alert::CertificateRevoked
                | Alert::CertificateUnknown
                | Alert::DecryptError
                | Alert::UnknownCA
                | Alert::UnsupportedCertificate,
            )) => Self::ServerCertificate,
            Some(Error::InvalidCertificate(_) | Error::NoCertificatesPresented) => Self::ClientCertificate,
            Some(_) => Self::Protocol,
            None if error.kind() == io::ErrorKind::TimedOut => Self::Timeout,
            None if error.kind() == io::ErrorKind::UnexpectedEof => Self::Closed,
            None => Self::Reset,
        }
    }
}

#[derive(Default)]
pub(crate) struct Handshakes {
    failures: [AtomicU64; LABELS.len()],
    warnings: [Throttle; LABELS.len()],
}

impl Handshakes {
    /// Runs a handshake with a timeout. A connection that sends nothing, such as a TCP health check, is not counted.
    pub async fn run<T, F>(&self, stream: TcpStream, client: SocketAddr, handshake: impl FnOnce(TcpStream) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let deadline = Instant::now() + TIMEOUT;
        let port = stream.local_addr()?.port();

        let mut first = [0];
        if timeout_at(deadline, stream.peek(&mut first)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let result = timeout_at(deadline, handshake(stream)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.inspect_err(|error| {
            let cause = if first == [HANDSHAKE_RECORD] { Cause::of(error) } else { Cause::Plaintext } as usize;
            let total = self.failures[cause].fetch_add(1, Relaxed) + 1;
            if cause != Cause::Reset as usize && self.warnings[cause].is_due() {
                tracing::warn!(cause = LABELS[cause], %client, port, total, %error, "a TLS handshake failed");
            }
        })
    }

    /// The number of failures for each cause.
    pub fn failures(&self) -> impl Iterator<Item = (&'static str, u64)> {
        LABELS.into_iter().zip(self.failures.iter().map(|count| count.load(Relaxed)))
    }
}
