//! HAProxy's PROXY protocol, with which a load balancer that passes TCP through names the client of a connection.
//!
//! The header precedes TLS. Anyone can write one, so it is read only from the listed addresses. They may omit it, so that the nodes
//! can be configured before the load balancer.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use ppp::{PartialResult, v1, v2};
use tokio::{io::AsyncReadExt, net::TcpStream};

use super::retry::Throttle;

/// As long as the API waits for a client's first bytes.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A peek returns at once while any byte is unread, so it cannot wait for the rest of a signature that arrives in parts.
const PEEK_PAUSE: Duration = Duration::from_millis(10);

const TEXT_SIGNATURE: &[u8] = b"PROXY ";
const MAX_TEXT_BYTES: usize = 107;

static WARNINGS: Throttle = Throttle::new();

/// The addresses that may send the header.
#[derive(Debug, Clone, Default)]
pub(crate) struct Balancers(Arc<[IpNet]>);

impl Balancers {
    /// Returns `None` if an item is neither an address nor a network.
    pub fn parse(items: &[String]) -> Option<Self> {
        let network = |item: &String| match item.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
            Ok(address) => Some(IpNet::from(address.to_canonical())),
            Err(_) => item.parse().ok(),
        };
        items.iter().map(network).collect::<Option<_>>().map(Self)
    }

    /// Returns the address of a new connection's client. It consumes the header, if there is one, and nothing else.
    pub async fn client(&self, stream: &mut TcpStream) -> io::Result<SocketAddr> {
        let peer = stream.peer_addr()?;
        if !self.0.iter().any(|network| network.contains(&peer.ip().to_canonical())) {
            return Ok(peer);
        }

        let source = tokio::time::timeout(TIMEOUT, read_source(stream)).await?.inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData && WARNINGS.is_due() {
                tracing::warn!(balancer = %peer, %error, "closed a connection with an invalid PROXY protocol header");
            }
        })?;
        Ok(source.unwrap_or(peer))
    }
}

impl fmt::Display for Balancers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.iter().map(IpNet::to_string).collect::<Vec<_>>().join(","))
    }
}

/// `None` without a header, and for a header that names no client, such as that of a health check.
async fn read_source(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut buffer = [0; v2::PROTOCOL_PREFIX.len()];
    loop {
        let length = stream.peek(&mut buffer).await?;
        let first = &buffer[..length];

        if first.starts_with(v2::PROTOCOL_PREFIX) {
            return read_binary(stream).await;
        }
        if first.starts_with(TEXT_SIGNATURE) {
            return read_text(stream).await;
        }
        if first.is_empty() || !(v2::PROTOCOL_PREFIX.starts_with(first) || TEXT_SIGNATURE.starts_with(first)) {
            return Ok(None);
        }
        tokio::time::sleep(PEEK_PAUSE).await;
    }
}

async fn read_binary(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    // The fixed part ends with the length of the rest.
    let mut fixed = [0; 16];
    stream.read_exact(&mut fixed).await?;
    let mut bytes = fixed.to_vec();
    if v2::Header::try_from(&fixed[..]).is_incomplete() {
        bytes.resize(fixed.len() + usize::from(u16::from_be_bytes([fixed[14], fixed[15]])), 0);
        stream.read_exact(&mut bytes[fixed.len()..]).await?;
    }

    let header = v2::Header::try_from(&bytes[..]).map_err(invalid)?;
    Ok(match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(ends)) => Some((ends.source_address, ends.source_port).into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(ends)) => Some((ends.source_address, ends.source_port).into()),
        _ => None,
    })
}

async fn read_text(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") && line.len() < MAX_TEXT_BYTES {
        line.push(stream.read_u8().await?);
    }

    Ok(match v1::Header::try_from(&line[..]).map_err(invalid)?.addresses {
        v1::Addresses::Tcp4(ends) => Some((ends.source_address, ends.source_port).into()),
        v1::Addresses::Tcp6(ends) => Some((ends.source_address, ends.source_port).into()),
        v1::Addresses::Unknown => None,
    })
}

fn invalid(error: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;

    const TEXT: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 8085\r\n";
    const OWN: &str = "the connection's own";

    /// From 192.0.2.7:4000, with an extension that has one byte.
    fn binary(command: u8) -> Vec<u8> {
        [v2::PROTOCOL_PREFIX, &[command, 0x11, 0, 16, 192, 0, 2, 7, 192, 0, 2, 1, 0x0f, 0xa0, 0x1f, 0x95, 4, 0, 1, 0]].concat()
    }

    /// Sends the bytes in two parts, and returns the client and what remains unread.
    async fn receive(listed: &str, bytes: &[u8], split: usize) -> io::Result<(String, Vec<u8>)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut sender = TcpStream::connect(listener.local_addr()?).await?;
        let (mut stream, own) = listener.accept().await?;
        let balancers = Balancers::parse(&[listed.to_owned()]).unwrap();

        sender.write_all(&bytes[..split]).await?;
        stream.readable().await?;
        let send_rest = async {
            sender.write_all(&bytes[split..]).await.unwrap();
            sender.shutdown().await.unwrap();
        };
        let (client, ()) = tokio::join!(balancers.client(&mut stream), send_rest);

        let client = client.map(|client| if client == own { OWN.to_owned() } else { client.to_string() })?;
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await?;
        Ok((client, rest))
    }

    #[tokio::test]
    async fn only_the_header_is_consumed_wherever_it_is_split() {
        for (header, client) in [
            (TEXT.to_vec(), "192.0.2.7:4000"),
            (b"PROXY TCP6 2001:db8::7 2001:db8::1 4000 8085\r\n".to_vec(), "[2001:db8::7]:4000"),
            (b"PROXY UNKNOWN\r\n".to_vec(), OWN),
            (binary(0x21), "192.0.2.7:4000"),
            (binary(0x20), OWN),
            ([v2::PROTOCOL_PREFIX, &[0x20, 0, 0, 0]].concat(), OWN),
        ] {
            // A second header is the client's data.
            let bytes = [&header[..], TEXT].concat();
            for split in [1, 5, 13, header.len() - 1, bytes.len()] {
                assert_eq!(receive("127.0.0.0/8", &bytes, split).await.unwrap(), (client.to_owned(), TEXT.to_vec()));
            }
        }
    }

    #[tokio::test]
    async fn a_listed_address_may_omit_the_header() {
        for request in ["PRI * HTTP/2.0\r\n", "POST / HTTP/1.1\r\n", "\r\nGET / HTTP/1.1\r\n", "\x16\x03\x01"] {
            assert_eq!(receive("127.0.0.1", request.as_bytes(), 1).await.unwrap(), (OWN.to_owned(), request.as_bytes().to_vec()));
        }
    }

    #[tokio::test]
    async fn the_header_of_another_address_is_not_read() {
        assert_eq!(receive("127.0.0.2", TEXT, 1).await.unwrap(), (OWN.to_owned(), TEXT.to_vec()));
    }

    #[tokio::test]
    async fn an_invalid_header_is_an_error() {
        for header in [b"PROXY TCP4 here there 1 2\r\n".to_vec(), [TEXT_SIGNATURE, &[b'x'; 200]].concat(), binary(0x31)] {
            assert_eq!(receive("127.0.0.1", &header, 1).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert_eq!(receive("127.0.0.1", &TEXT[..20], 1).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
