//! TLS connections through the proxy in `HTTPS_PROXY`.

use std::{io, net::IpAddr};

use http::Uri;
use hyper_util::{
    client::{
        legacy::connect::proxy::Tunnel,
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioIo,
};
use tokio::net::TcpStream;
use tower::{ServiceExt, service_fn};

use super::TargetError;
use crate::tls;

pub(super) fn is_loopback(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// The proxy for an `https` endpoint, unless it is on this host or listed in `NO_PROXY`.
pub(super) fn find(url: &Uri) -> Result<Option<Intercept>, TargetError> {
    let variable = |name: &str| std::env::var(name).or_else(|_| std::env::var(name.to_lowercase())).unwrap_or_default();
    let matcher = Matcher::builder().https(variable("HTTPS_PROXY").trim()).no(variable("NO_PROXY")).build();
    match matcher.intercept(url).filter(|_| !is_loopback(url)) {
        Some(proxy) if proxy.uri().scheme_str() != Some("http") => Err(TargetError::ProxyScheme),
        proxy => Ok(proxy),
    }
}

/// Opens a tunnel with HTTP CONNECT.
pub(super) async fn tunnel(proxy: &Intercept, destination: Uri) -> io::Result<TcpStream> {
    let dial = service_fn(|address: Uri| async move { tls::Client::dial(&address, 80).await.map(TokioIo::new) });
    let mut tunnel = Tunnel::new(proxy.uri().clone(), dial);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    let stream = tunnel.oneshot(destination).await;
    stream.map(TokioIo::into_inner).map_err(|error| io::Error::other(format!("HTTPS_PROXY {}: {error}", proxy.uri())))
}
