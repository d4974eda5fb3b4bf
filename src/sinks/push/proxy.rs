//! `PUSH_PROXY`: which endpoints are reached through a proxy, and what the proxy is asked for.
//!
//! A proxy resolves names itself, and may get other addresses than the [`Guard`] has checked. Where private networks are denied, it
//! therefore receives only checked addresses. Otherwise it receives the name, which its own access rules usually need.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use http::{HeaderValue, Uri, uri::Scheme};
use hyper_util::client::{
    legacy::connect::{HttpConnector, proxy::Tunnel},
    proxy::matcher::{Intercept, Matcher},
};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tower::{BoxError, ServiceExt};

use super::{
    guard::{Guard, Refused},
    socket::{self, Socket},
};
use crate::model::text::with_causes;

/// Behind a proxy, queries for outside names often get no response at all.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// A lookup that has timed out keeps its thread, so the connections to an endpoint share one for this long.
const LOOKUP_LIFETIME: Duration = Duration::from_secs(10);

type Lookup = Arc<OnceCell<Result<Vec<SocketAddr>, String>>>;

/// Opens connections to endpoints, directly or through the proxy.
pub struct Router {
    guard: Guard,
    proxies: Matcher,
    direct: HttpConnector<Guard>,
    /// The operator chose the proxy, so its own address is not checked.
    to_proxy: HttpConnector,
    lookups: Mutex<HashMap<Uri, (Instant, Lookup)>>,
}

impl Router {
    pub fn new(guard: Guard, proxies: Matcher) -> Self {
        let direct = socket::configured(HttpConnector::new_with_resolver(guard));
        Self { guard, proxies, direct, to_proxy: socket::configured(HttpConnector::new()), lookups: Mutex::default() }
    }

    /// The `Proxy-Authorization` header of a request. One in a tunnel has none, because the endpoint would receive it.
    pub fn authorization(&self, endpoint: &Uri) -> Option<HeaderValue> {
        self.proxies.intercept(endpoint).filter(|_| self.forwards(endpoint))?.basic_auth().cloned()
    }

    /// Whether the proxy forwards each request instead of opening a tunnel, which most proxies allow only to port 443.
    fn forwards(&self, endpoint: &Uri) -> bool {
        self.guard.private_networks && endpoint.scheme() == Some(&Scheme::HTTP)
    }

    pub async fn connect(&self, endpoint: Uri) -> Result<Socket, BoxError> {
        let Some(proxy) = self.proxies.intercept(&endpoint) else {
            return Ok(Socket::new(self.direct.clone().oneshot(endpoint).await?, false));
        };

        let mut failure = String::new();
        for destination in destinations(self.guard, &endpoint, self.addresses(&endpoint).await)? {
            match self.connect_through(&proxy, destination).await {
                Ok(socket) => return Ok(socket),
                Err(error) => failure = with_causes(&*error),
            }
        }
        Err(format!("PUSH_PROXY: {failure}").into())
    }

    async fn addresses(&self, endpoint: &Uri) -> io::Result<Vec<SocketAddr>> {
        let lookup = {
            let now = Instant::now();
            let mut lookups = self.lookups.lock();
            lookups.retain(|_, (expires_at, _)| *expires_at > now);
            lookups.entry(endpoint.clone()).or_insert_with(|| (now + LOOKUP_LIFETIME, Lookup::default())).1.clone()
        };

        let found = lookup.get_or_init(|| async { self.resolve(endpoint).await.map_err(|error| error.to_string()) }).await;
        found.clone().map_err(io::Error::other)
    }

    async fn resolve(&self, endpoint: &Uri) -> io::Result<Vec<SocketAddr>> {
        let host = endpoint.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = endpoint.port_u16().unwrap_or(if endpoint.scheme() == Some(&Scheme::HTTP) { 80 } else { 443 });
        let limit = if self.guard.private_networks { OPTIONAL_LOOKUP_TIMEOUT } else { socket::CONNECT_TIMEOUT };
        Ok(tokio::time::timeout(limit, tokio::net::lookup_host((host, port))).await??.collect())
    }

    async fn connect_through(&self, proxy: &Intercept, destination: Uri) -> Result<Socket, BoxError> {
        if self.forwards(&destination) {
            return Ok(Socket::new(self.to_proxy.clone().oneshot(proxy.uri().clone()).await?, true));
        }

        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.to_proxy.clone());
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        Ok(Socket::new(tunnel.oneshot(destination).await?, false))
    }
}

/// What the proxy may be asked to connect to, given the addresses that this node has found for the endpoint.
fn destinations(guard: Guard, endpoint: &Uri, found: io::Result<Vec<SocketAddr>>) -> Result<Vec<Uri>, BoxError> {
    let host = endpoint.host().unwrap_or_default();
    if guard.private_networks {
        // The proxy may pick any of the addresses.
        if found.iter().flatten().any(|address| !guard.allows(address.ip())) {
            return Err(Refused::Partly(host.to_owned()).into());
        }
        // These names mean loopback (RFC 6761) even if this node cannot resolve them, and the proxy may be on this host.
        if !guard.loopback && host.trim_end_matches('.').rsplit('.').next() == Some("localhost") {
            return Err(Refused::Entirely(host.to_owned()).into());
        }
        return Ok(vec![endpoint.clone()]);
    }

    let mut found = found.map_err(|error| format!("PUSH_INTERNAL_NETWORKS=deny requires the node to resolve {host}: {error}"))?;
    found.retain(|address| guard.allows(address.ip()));
    if found.is_empty() {
        return Err(Refused::Entirely(host.to_owned()).into());
    }
    found.iter().map(|address| Ok(address.to_string().parse()?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_share_a_lookup_until_it_expires() {
        let router = Router::new(Guard { private_networks: true, loopback: true }, Matcher::builder().build());
        let endpoint = Uri::from_static("http://127.0.0.1/");
        for (seconds_left, is_shared) in [(600, true), (0, false)] {
            let failed: Lookup = Arc::new(OnceCell::new_with(Some(Err("timed out".into()))));
            router.lookups.lock().insert(endpoint.clone(), (Instant::now() + Duration::from_secs(seconds_left), failed));
            assert_eq!(router.addresses(&endpoint).await.is_err(), is_shared);
        }
    }

    #[test]
    fn the_proxy_receives_only_checked_addresses_where_private_networks_are_denied() {
        let endpoint = "https://hooks.test/";
        for (private_networks, found, expected) in [
            (true, Some("127.0.0.1:443"), Some(endpoint)),
            (true, None, Some(endpoint)),
            (true, Some("127.0.0.1:443 240.0.0.1:443"), None),
            (false, Some("127.0.0.1:443 192.0.2.1:443 [2001:db8::1]:443"), Some("192.0.2.1:443 [2001:db8::1]:443")),
            (false, Some("127.0.0.1:443"), None),
            (false, None, None),
        ] {
            let addresses = found.map(|list| list.split(' ').map(|address| address.parse().unwrap()).collect());
            let addresses = addresses.ok_or(io::ErrorKind::NotFound.into());

            let asked =
                destinations(Guard { private_networks, loopback: private_networks }, &endpoint.parse().unwrap(), addresses).ok();
            let asked = asked.map(|list| list.iter().map(Uri::to_string).collect::<Vec<_>>().join(" "));
            assert_eq!(asked.as_deref(), expected, "{private_networks} {found:?}");
        }
    }

    #[test]
    fn the_proxy_receives_no_name_of_this_machine_where_loopback_is_denied() {
        let guard = Guard { private_networks: true, loopback: false };
        for (endpoint, found, is_allowed) in [
            ("http://hooks.test/", Some("10.1.2.3:80"), true),
            ("http://hooks.test/", None, true),
            ("http://hooks.test/", Some("[::1]:80"), false),
            ("http://app.localhost./", None, false),
        ] {
            let addresses = found.map(|address| vec![address.parse().unwrap()]).ok_or(io::ErrorKind::NotFound.into());
            assert_eq!(destinations(guard, &endpoint.parse().unwrap(), addresses).is_ok(), is_allowed, "{endpoint} {found:?}");
        }
    }
}
