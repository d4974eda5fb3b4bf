//! The values of `PUSH_PROXY` and `PUSH_NO_PROXY`. hyper ignores what it cannot parse, so they are validated here.

use std::net::IpAddr;

use ipnet::IpNet;
use url::Url;

use super::value;

pub(super) fn url(given: &str) -> Option<String> {
    if given.is_empty() {
        return Some(String::new());
    }

    let url = Url::parse(given).ok()?;
    let is_origin = url.path() == "/" && url.query().is_none() && url.fragment().is_none();
    (url.scheme() == "http" && is_origin && url.as_str().parse::<http::Uri>().is_ok()).then(|| url.into())
}

pub(super) fn exceptions(given: &str) -> Option<String> {
    let items = value::texts(given)?;
    let items: Vec<_> = items.iter().map(|item| item.trim_start_matches("*.").trim_matches(['[', ']'])).collect();
    items.iter().all(|item| is_exception(item)).then(|| items.join(","))
}

fn is_exception(item: &str) -> bool {
    let is_name = item.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    is_name || item.parse::<IpAddr>().is_ok() || item.parse::<IpNet>().is_ok()
}
