//! Turns the claims of an identity provider's token into `group:`, `user:` and `domain:` principals.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{IssuerSpec, jwt};
use crate::util::retry::Throttle;

const MAX_NAME_CHARS: usize = 64;
const OVERAGE: &str = "The provider left out the groups, because there are too many. \
                       In Entra ID, use app roles, or send only the groups that are assigned to the application.";

/// Issuers, each with its value of a setting.
type Pairs = Vec<(String, String)>;

#[derive(Debug, Clone, Default)]
pub(crate) struct ClaimSettings {
    pub groups_claims: Pairs,
    pub groups_prefixes: Pairs,
    pub email_claims: Pairs,
    pub email_prefixes: Pairs,
}

impl ClaimSettings {
    /// Why a node would reject these settings.
    pub fn errors(&self, issuers: &[IssuerSpec]) -> Vec<String> {
        self.mappings(issuers).into_iter().filter_map(Result::err).collect()
    }

    fn mappings(&self, issuers: &[IssuerSpec]) -> [Result<Mapping, String>; 2] {
        [
            Mapping::new("AUTH_OIDC_GROUPS", issuers, &self.groups_claims, &self.groups_prefixes),
            Mapping::new("AUTH_OIDC_EMAIL", issuers, &self.email_claims, &self.email_prefixes),
        ]
    }
}

/// What the console shows about a user. None of it authorizes.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Profile {
    pub display_name: Option<String>,
    /// As the provider sent them.
    pub groups: Vec<String>,
    /// Why the user may have less access than expected.
    pub notes: Vec<String>,
}

pub(super) struct ClaimMappings {
    groups: Mapping,
    email: Mapping,
}

/// Where one kind of name comes from, by issuer. An issuer that gives no such names has no entry.
struct Mapping(BTreeMap<String, Source>);

struct Source {
    /// `None` selects the standard claim.
    claim: Option<String>,
    prefix: String,
}

impl ClaimMappings {
    pub fn new(issuers: &[IssuerSpec], settings: &ClaimSettings) -> Result<Self, String> {
        let [groups, email] = settings.mappings(issuers);
        Ok(Self { groups: groups?, email: email? })
    }

    /// The principals that a verified token has in addition to its subject.
    pub fn principals(&self, issuer: &str, claims: &Value) -> Vec<String> {
        let mut principals = Vec::new();
        if let Some(source) = self.groups.0.get(issuer) {
            let groups = source.groups(claims);
            principals.extend(groups.iter().filter_map(|group| self.groups.principal("group", source, group)));

            static WARNING: Throttle = Throttle::new();
            if groups.is_empty() && source.has_overage(claims) && WARNING.is_due() {
                tracing::warn!(issuer, subject = claims["sub"].as_str(), "{OVERAGE}");
            }
        }

        if let Some(source) = self.email.0.get(issuer)
            && let Some(email) = email(claims, source.claim.as_deref())
        {
            principals.extend(self.email.principal("user", source, email));
            principals.extend(domain(issuer, claims, email).and_then(|domain| self.email.principal("domain", source, domain)));
        }
        principals
    }

    /// Explains the result of [`principals`](Self::principals).
    pub fn profile(&self, issuer: &str, claims: &Value) -> Profile {
        let mut profile = Profile { display_name: display_name(claims), ..Profile::default() };
        if let Some(source) = self.groups.0.get(issuer) {
            profile.groups = source.groups(claims);
            if profile.groups.is_empty() {
                let absent = format!("The provider sent no groups in the claim \"{}\".", source.groups_claim());
                profile.notes.push(if source.has_overage(claims) { OVERAGE.into() } else { absent });
            }
        }

        if let Some(source) = self.email.0.get(issuer) {
            let note = match email(claims, source.claim.as_deref()) {
                None => Some("The provider sent no verified email address, so no user: or domain: grant applies."),
                Some(email) if email.contains('@') && domain(issuer, claims, email).is_none() => {
                    Some("The address's domain does not manage this Google account, so no domain: grant applies.")
                }
                Some(_) => None,
            };
            profile.notes.extend(note.map(str::to_owned));
        }
        profile
    }
}

impl Source {
    fn groups_claim(&self) -> &str {
        self.claim.as_deref().unwrap_or("groups")
    }

    fn groups(&self, claims: &Value) -> Vec<String> {
        find(claims, self.groups_claim()).and_then(|claim| jwt::strings(claim).ok()).unwrap_or_default()
    }

    /// Beyond 200 groups, Entra ID sends a reference to them instead.
    fn has_overage(&self, claims: &Value) -> bool {
        let claim = self.groups_claim();
        claims["_claim_names"].get(claim).is_some() || claim == "groups" && claims.get("hasgroups").is_some()
    }
}

/// A name that colleagues know. Users can often choose it themselves.
pub(super) fn display_name(claims: &Value) -> Option<String> {
    let names = ["preferred_username", "name", "email", "upn"].into_iter().filter_map(|claim| claims[claim].as_str());
    let name = names.map(str::trim).find(|name| !name.is_empty())?;
    Some(name.chars().filter(|c| !c.is_control()).take(MAX_NAME_CHARS).collect())
}

pub(super) fn is_google(issuer: &str) -> bool {
    issuer.trim_start_matches("https://").trim_end_matches('/') == "accounts.google.com"
}

impl Mapping {
    /// `stem` begins the names of both settings.
    fn new(stem: &str, issuers: &[IssuerSpec], claims: &Pairs, prefixes: &Pairs) -> Result<Self, String> {
        let claims = by_issuer(claims, issuers).map_err(|why| format!("{stem}_CLAIMS: {why}"))?;
        let prefixes = by_issuer(prefixes, issuers).map_err(|why| format!("{stem}_PREFIXES: {why}"))?;

        // Otherwise the prefix `dev` would turn `ops` into another issuer's `devops`.
        if let Some(prefix) = prefixes.values().find(|prefix| !prefix.is_empty() && !prefix.ends_with(':')) {
            return Err(format!("{stem}_PREFIXES: {prefix:?} must end with a colon"));
        }

        let mut sources = BTreeMap::<String, Source>::new();
        for IssuerSpec { issuer, .. } in issuers.iter().filter(|spec| !claims.get(&spec.issuer).is_some_and(String::is_empty)) {
            let prefix = prefixes.get(issuer).cloned().unwrap_or_default();

            // Issuers share names only if the operator has written the same prefix for each, which may be empty.
            let shares_by_accident = |other: &String, source: &Source| {
                let is_chosen = prefixes.contains_key(issuer) && prefixes.contains_key(other);
                other != issuer && source.prefix.eq_ignore_ascii_case(&prefix) && !is_chosen
            };
            if let Some((other, _)) = sources.iter().find(|&(other, source)| shares_by_accident(other, source)) {
                return Err(format!(
                    "{stem}_PREFIXES: {other} and {issuer} can issue tokens for the same principals; give one of them a prefix, \
                     as in \"{issuer}=partner:\", or write \"{other}=,{issuer}=\" to share the names"
                ));
            }

            sources.insert(issuer.clone(), Source { claim: claims.get(issuer).cloned(), prefix });
        }
        Ok(Self(sources))
    }

    /// A name belongs to the longest prefix that it has. Otherwise an issuer without a prefix could spell out that of another.
    fn principal(&self, kind: &str, source: &Source, name: &str) -> Option<String> {
        let name = format!("{}{name}", source.prefix);
        let has = |prefix: &str| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
        let is_foreign = self.0.values().any(|other| other.prefix.len() > source.prefix.len() && has(&other.prefix));
        (!is_foreign).then(|| format!("{kind}:{name}"))
    }
}

fn by_issuer(pairs: &Pairs, issuers: &[IssuerSpec]) -> Result<BTreeMap<String, String>, String> {
    let mut values = BTreeMap::new();
    for (issuer, value) in pairs {
        if !issuers.iter().any(|spec| spec.issuer == *issuer) {
            return Err(format!("{issuer} is not listed in AUTH_OIDC_ISSUERS"));
        }
        if values.insert(issuer.clone(), value.clone()).is_some() {
            return Err(format!("{issuer} is given twice"));
        }
    }
    Ok(values)
}

/// By naming a claim, the operator vouches for it. As in Kubernetes, only `email` is then still subject to `email_verified`.
fn email<'c>(claims: &'c Value, claim: Option<&str>) -> Option<&'c str> {
    let verified = claims.get("email_verified").and_then(|flag| jwt::flag(flag).ok());
    let is_trusted = match claim {
        None => verified == Some(true),
        Some("email") => verified != Some(false),
        Some(_) => true,
    };
    find(claims, claim.unwrap_or("email"))?.as_str().filter(|email| is_trusted && !email.is_empty())
}

/// Anyone can create a personal Google account with a company's address, and keep it. Only `hd` shows that the company manages it.
fn domain<'c>(issuer: &str, claims: &Value, email: &'c str) -> Option<&'c str> {
    let (_, domain) = email.rsplit_once('@')?;
    let is_managed = claims["hd"].as_str().is_some_and(|hosted| hosted.eq_ignore_ascii_case(domain));
    (!is_google(issuer) || is_managed).then_some(domain)
}

/// A dot can be part of a name, as in `https://shop.example/groups`, or lead into an object, as in `realm_access.roles`.
fn find<'c>(claims: &'c Value, path: &str) -> Option<&'c Value> {
    claims.get(path).or_else(|| path.match_indices('.').find_map(|(at, _)| find(claims.get(&path[..at])?, &path[at + 1..])))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The issuers are `a` and `b`, and the settings are in the order of their fields.
    fn mappings(settings: [&str; 4]) -> Result<ClaimMappings, String> {
        let [groups_claims, groups_prefixes, email_claims, email_prefixes] = settings.map(|list| {
            list.split(',').filter_map(|pair| pair.split_once('=')).map(|(issuer, value)| (issuer.into(), value.into())).collect()
        });
        let issuers = ["a", "b"].map(|issuer| IssuerSpec { issuer: issuer.into(), keys: None });
        ClaimMappings::new(&issuers, &ClaimSettings { groups_claims, groups_prefixes, email_claims, email_prefixes })
    }

    #[test]
    fn each_issuer_has_its_own_claims_and_prefixes() {
        let standard = json!({"groups": ["ops"], "email": "ann@x", "email_verified": true});
        let unverified = json!({"email": "ann@x", "email_verified": false, "upn": "bob@y"});
        let prefixed = json!({"groups": ["b:ops", "dev"], "email": "B:ann@b:x", "email_verified": true});
        for (settings, claims, expected) in [
            (["b=roles", "b=b:", "b=upn", "b=b:"], &standard, "group:ops user:ann@x domain:x"),
            (["", "a=g:", "", "a=e:"], &standard, "group:g:ops user:e:ann@x domain:e:x"),
            (["a=", "", "a=", ""], &standard, ""),
            (["a=roles", "", "a=upn", ""], &standard, ""),
            (["a=access.my.app.roles", "", "", ""], &json!({"access": {"my.app": {"roles": ["ops", 1]}}}), "group:ops"),
            (["a=https://x.test/groups", "", "", ""], &json!({"https://x.test/groups": "ops"}), "group:ops"),
            (["", "", "", ""], &json!({"email": "ann@x"}), ""),
            (["", "", "a=email", ""], &json!({"email": "ann@x"}), "user:ann@x domain:x"),
            (["", "", "a=email", ""], &unverified, ""),
            (["", "", "a=upn", ""], &unverified, "user:bob@y domain:y"),
            (["", "b=b:", "", "b=b:"], &prefixed, "group:dev"),
        ] {
            let or_shared = |prefixes: &'static str| if prefixes.is_empty() { "a=,b=" } else { prefixes };
            let settings = [settings[0], or_shared(settings[1]), settings[2], or_shared(settings[3])];
            assert_eq!(mappings(settings).unwrap().principals("a", claims).join(" "), expected, "{settings:?} {claims}");
        }
    }

    #[test]
    fn issuers_share_names_only_by_choice() {
        for (settings, rejected) in [
            (["", "", "", "b=b:"], Some("AUTH_OIDC_GROUPS_PREFIXES")),
            (["", "b=b:", "", ""], Some("AUTH_OIDC_EMAIL_PREFIXES")),
            (["b=roles", "", "", "b=b:"], Some("AUTH_OIDC_GROUPS_PREFIXES")),
            (["", "a=", "", "b=b:"], Some("AUTH_OIDC_GROUPS_PREFIXES")),
            (["", "b=b:", "", "a=a:"], None),
            (["b=", "", "a=", ""], None),
            (["", "a=,b=", "", "a=x:,b=x:"], None),
        ] {
            let error = mappings(settings).err();
            assert_eq!(error.as_deref().and_then(|text| text.split(':').next()), rejected, "{settings:?}");
        }
    }

    #[test]
    fn a_google_account_is_in_a_domain_only_if_the_domain_manages_it() {
        for issuer in ["https://accounts.google.com", "accounts.google.com"] {
            let issuers = [IssuerSpec { issuer: issuer.into(), keys: None }];
            let mappings = ClaimMappings::new(&issuers, &ClaimSettings::default()).unwrap();

            for (hosted, expected) in [(None, "user:ann@x"), (Some("y"), "user:ann@x"), (Some("x"), "user:ann@x domain:x")] {
                let claims = json!({"email": "ann@x", "email_verified": true, "hd": hosted});
                assert_eq!(mappings.principals(issuer, &claims).join(" "), expected, "{issuer} {hosted:?}");
            }
        }
    }

    #[test]
    fn an_invalid_setting_is_named() {
        for (settings, expected) in [
            (["", "c=c:", "", ""], "AUTH_OIDC_GROUPS_PREFIXES: c is not listed"),
            (["", "b=b:", "a=upn,a=email", ""], "AUTH_OIDC_EMAIL_CLAIMS: a is given twice"),
            (["", "a=dev", "", ""], "must end with a colon"),
            (["", "b=b:", "", "a=x-"], "must end with a colon"),
        ] {
            assert!(mappings(settings).err().unwrap().contains(expected), "{expected}");
        }
    }
}
