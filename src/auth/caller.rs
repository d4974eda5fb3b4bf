//! Who calls.

use std::{fmt, net::IpAddr, sync::Arc};

use crate::audit::Actor;

/// A caller: what it is called, and the members of policies that it is.
#[derive(Debug, PartialEq, Eq)]
pub struct Caller {
    members: Vec<String>,
    /// When its credentials end, seconds since the epoch; none for those that end with the connection.
    pub expires: Option<u64>,
    /// The id of the Landline-issued key that its credentials come from.
    pub key_id: Option<String>,
    /// The remote address of its connection.
    pub(super) address: Option<IpAddr>,
    /// Unverified, and never compared with a policy.
    display_name: Option<String>,
}

/// The caller as requests carry it, in their extensions.
#[derive(Debug, Clone)]
pub struct CallerRef(pub Arc<Caller>);

/// Members every caller with valid credentials is.
pub(super) const EVERYONE: [&str; 2] = ["allAuthenticatedUsers", "allUsers"];

impl Caller {
    fn new(first: String, more: Vec<String>) -> Self {
        let everyone = EVERYONE.map(str::to_owned);
        let members = std::iter::once(first).chain(more).chain(everyone).collect();
        Self { members, ..Self::anonymous() }
    }

    /// Nobody in particular: what audit mode lets pass, and every caller where nobody is asked for credentials.
    pub fn anonymous() -> Self {
        Self { members: vec!["anonymous".into()], expires: None, key_id: None, address: None, display_name: None }
    }

    /// The holder of a key that Landline issued.
    pub fn service_account(email: &str, key_id: &str, expires: u64) -> Self {
        let caller = Self::new(format!("serviceAccount:{email}"), Vec::new());
        Self { expires: Some(expires), key_id: Some(key_id.to_owned()), ..caller }
    }

    /// The subject of an identity provider. The e-mail address must have been verified there.
    #[cfg(test)]
    pub fn subject(issuer: &str, subject: &str, email: Option<&str>, groups: &[String], expires: u64) -> Self {
        let mut more: Vec<_> = groups.iter().map(|group| format!("group:{group}")).collect();
        if let Some(email) = email {
            more.push(format!("user:{email}"));
            if let Some((_, domain)) = email.rsplit_once('@') {
                more.push(format!("domain:{domain}"));
            }
        }
        Self::subject_with(issuer, subject, more, expires)
    }

    /// The subject of an identity provider, which is also the principals in `more`.
    pub(super) fn subject_with(issuer: &str, subject: &str, more: Vec<String>, expires: u64) -> Self {
        let issuer = issuer.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
        let caller = Self::new(format!("principal://{issuer}/subject/{subject}"), more);
        Self { expires: Some(expires), ..caller }
    }

    /// A user of the console, with the [`members`](Self::members) of its session.
    pub(crate) fn of_session(members: Vec<String>, address: IpAddr) -> Option<Self> {
        (!members.is_empty()).then_some(Self { members, address: Some(address), ..Self::anonymous() })
    }

    /// Omits a name that only repeats the caller's address.
    pub(crate) fn with_display_name(self, name: Option<String>) -> Self {
        let display_name = name.filter(|name| self.name().strip_prefix("user:") != Some(name.as_str()));
        Self { display_name, ..self }
    }

    pub(crate) fn display_name(&self) -> Option<&str> {
        self.display_name.as_deref()
    }

    /// The holder of a client certificate.
    pub fn certificate(name: &str) -> Self {
        Self::new(format!("principal://tls/{name}"), Vec::new())
    }

    /// The members of policies that this caller is; the first says who it is.
    pub fn members(&self) -> &[String] {
        &self.members
    }

    /// The `user:` principal if the caller has one, because a provider's subject is usually an opaque ID.
    pub(crate) fn name(&self) -> &str {
        self.members.iter().find(|member| member.starts_with("user:")).unwrap_or(&self.members[0])
    }

    /// The [`name`](Self::name) of a caller with credentials.
    pub(crate) fn principal(&self) -> Option<&str> {
        (!self.is_anonymous()).then(|| self.name())
    }

    pub(super) fn at(self, address: Option<IpAddr>) -> Self {
        Self { address, ..self }
    }

    /// The caller as the audit log names it.
    pub(crate) fn actor(&self) -> Actor {
        Actor {
            caller: self.name().to_owned(),
            subject: self.members.first().filter(|subject| *subject != self.name()).cloned(),
            key_id: self.key_id.clone(),
            operator: self.display_name.clone(),
            address: self.address,
        }
    }

    /// True for a caller without credentials.
    pub fn is_anonymous(&self) -> bool {
        self.members.len() == 1
    }

    /// True once its credentials have ended.
    pub fn has_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|end| end.saturating_add(super::jwt::SKEW_SECONDS) <= now)
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.members.first().map_or("anonymous", String::as_str))
    }
}
