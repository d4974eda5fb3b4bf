//! The choices of the first run, and the addresses that follow from them.

use std::{collections::HashSet, path::Path};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    InitError,
    arguments::{Cluster, Site},
    directory::NewFile,
    host, kubernetes,
};
use crate::util::text_file;

pub(super) const RECORD: &str = "init.json";

const PUBSUB: &str = "pubsub.googleapis.com";
/// Celery and autoscalers read backlogs from this host.
const MONITORING: &str = "monitoring.googleapis.com";

#[derive(Serialize, Deserialize)]
#[serde(tag = "platform", rename_all = "lowercase")]
pub(super) enum Platform {
    Kubernetes(Cluster),
    Host,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Setup {
    #[serde(flatten)]
    pub platform: Platform,
    #[serde(flatten)]
    pub site: Site,
}

impl Setup {
    pub fn read(directory: &Path) -> Result<Self, InitError> {
        if !super::is_directory(directory) {
            return Err(InitError::NotInitialized(directory.to_owned()));
        }

        let path = directory.join(RECORD);
        let text = text_file::read(&path).map_err(InitError::file(&path))?;
        let setup: Self = serde_json::from_str(&text).map_err(|error| InitError::Record(path, error))?;
        setup.check_complete()?;
        Ok(setup)
    }

    pub fn record(&self) -> Result<NewFile, InitError> {
        let content = format!("{:#}\n", Value::Object(self.flags()?));
        Ok(NewFile::public(RECORD, "the flags of this run, for later runs", content))
    }

    /// The flags that were given, by name.
    fn flags(&self) -> Result<Map<String, Value>, InitError> {
        let flags = serde_json::to_value(self).and_then(serde_json::from_value);
        let mut flags: Map<String, Value> = flags.map_err(|error| InitError::Record(RECORD.into(), error))?;

        flags.retain(|_, value| !value.is_null() && *value != json!([]));
        Ok(flags)
    }

    pub fn check_complete(&self) -> Result<(), InitError> {
        match &self.platform {
            Platform::Kubernetes(cluster) if cluster.namespace.is_none() => Err(InitError::MissingFlag("--namespace")),
            Platform::Host if self.site.name.is_empty() => Err(InitError::MissingFlag("--name")),
            _ if self.site.redis.len() > 1 && self.site.redis_sentinel.is_none() && !self.site.redis_cluster => {
                Err(InitError::SeveralRedisServers)
            }
            _ => Ok(()),
        }
    }

    /// A later run may repeat or omit these flags. Another value would have no effect, so it is an error.
    pub fn check_unchanged(&self, given: &Self) -> Result<(), InitError> {
        match (&self.platform, &given.platform) {
            (Platform::Kubernetes(_), Platform::Host) => return Err(InitError::OtherPlatform("kubernetes")),
            (Platform::Host, Platform::Kubernetes(_)) => return Err(InitError::OtherPlatform("host")),
            _ => {}
        }

        let mut recorded = self.flags()?;
        recorded.entry("release").or_insert(kubernetes::CHART.into());

        let changed = given.flags()?.into_iter().find(|(flag, value)| recorded.get(flag) != Some(value));
        changed.map_or(Ok(()), |(flag, _)| Err(InitError::ChangedFlag(flag)))
    }

    /// The kind and the name of the cert-manager issuer.
    pub fn issuer(&self) -> Option<(&'static str, &str)> {
        let Platform::Kubernetes(cluster) = &self.platform else { return None };
        let namespaced = cluster.issuer.as_deref().map(|name| ("Issuer", name));
        namespaced.or(cluster.cluster_issuer.as_deref().map(|name| ("ClusterIssuer", name)))
    }

    pub fn has_own_ca(&self) -> bool {
        self.site.cert_file.is_none() && self.issuer().is_none()
    }

    /// The names for the certificate. Google's are included unasked only under a CA that is constrained to them.
    pub fn names(&self) -> Vec<String> {
        let mut names = self.site.name.clone();
        if let Platform::Kubernetes(cluster) = &self.platform {
            names.extend(kubernetes::service_names(cluster));
        }
        names.push("localhost".to_owned());

        if self.has_own_ca() {
            names.push(PUBSUB.to_owned());
        }
        if names.iter().any(|name| name == PUBSUB) {
            names.push(MONITORING.to_owned());
        }

        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        names
    }

    /// The host name at which applications request tokens. One of Google's names would lead to Google unless it is redirected.
    pub fn api_host(&self) -> String {
        let own = self.site.name.iter().find(|name| !name.ends_with(".googleapis.com")).cloned();
        own.unwrap_or_else(|| match &self.platform {
            Platform::Kubernetes(cluster) => kubernetes::service_name(cluster),
            Platform::Host => "localhost".to_owned(),
        })
    }

    /// The value that the first run gives `ADVERTISED_ENDPOINT`.
    pub fn endpoint(&self) -> String {
        let port = match self.platform {
            Platform::Kubernetes(_) => kubernetes::SERVICE_PORT,
            Platform::Host => host::PORT,
        };
        format!("{}:{port}", self.api_host())
    }

    /// Where applications request tokens.
    pub fn token_uri(&self) -> String {
        token_uri_at(&self.endpoint())
    }

    /// Where the administrator requests tokens. On Kubernetes, that is a port-forward.
    pub fn admin_token_uri(&self) -> String {
        match self.platform {
            Platform::Kubernetes(_) => "https://localhost:8085/token".to_owned(),
            Platform::Host => self.token_uri(),
        }
    }

    pub fn admin_email(&self) -> &str {
        self.site.admin.as_deref().unwrap_or("admin@landline.local")
    }
}

pub(super) fn token_uri_at(endpoint: &str) -> String {
    format!("https://{}/token", endpoint.trim_end_matches(":443"))
}
