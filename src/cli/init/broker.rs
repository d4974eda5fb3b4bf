//! What `--postgres` and `--redis` have in common: a URL with a password, a script for the servers, and their CA certificates.

use std::path::Path;

use super::{
    InitError,
    arguments::{Cluster, Secret},
    certificate, database,
    directory::{Directory, NewFile},
    kubernetes, random_password, redis,
    setup::{Platform, Setup},
};

pub(super) const URL: &str = "broker-url";

/// A broker that several nodes can share.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Broker {
    Postgres,
    Redis,
}

/// The CA certificates of a broker's servers.
pub(super) struct Ca<'a> {
    /// The name of the file, the ConfigMap and the mount, without their affixes.
    name: &'static str,
    source: &'a Path,
}

impl Broker {
    /// `None` for the embedded broker.
    pub fn of(setup: &Setup) -> Option<Self> {
        let postgres = (!setup.site.postgres.is_empty()).then_some(Self::Postgres);
        postgres.or((!setup.site.redis.is_empty()).then_some(Self::Redis))
    }

    pub fn title(self) -> &'static str {
        match self {
            Self::Postgres => "PostgreSQL",
            Self::Redis => "Redis",
        }
    }

    pub fn secret(self) -> Secret {
        match self {
            Self::Postgres => Secret::Database,
            Self::Redis => Secret::Redis,
        }
    }

    pub fn ca(self, setup: &Setup) -> Option<Ca<'_>> {
        let (name, source) = match self {
            Self::Postgres => ("postgres-ca", &setup.site.postgres_ca_file),
            Self::Redis => ("redis-ca", &setup.site.redis_ca_file),
        };
        source.as_deref().map(|source| Ca { name, source })
    }

    pub fn advice(self, setup: &Setup) -> Option<&'static str> {
        match self {
            Self::Postgres => database::advice(setup),
            Self::Redis => redis::advice(setup),
        }
    }

    /// The command that prepares the servers.
    pub fn command(self) -> String {
        match self {
            Self::Postgres => database::COMMAND.to_owned(),
            Self::Redis => redis::COMMAND.to_owned(),
        }
    }

    pub fn files(self, setup: &Setup, password: &str) -> Result<Vec<NewFile>, InitError> {
        let (mut files, purpose) = match self {
            Self::Postgres => (database::files(setup, password), "the database's CA certificates"),
            Self::Redis => (redis::files(setup, password), "Redis's CA certificates"),
        };
        if let Some(ca) = self.ca(setup) {
            files.push(NewFile::public(&ca.file(), purpose, certificate::certificates_in(ca.source)?));
        }
        Ok(files)
    }

    /// The same for a directory in which an earlier run may have written them. Their password stays, because the servers may have it
    /// by now.
    pub fn files_for_existing(self, directory: &Directory, setup: &Setup) -> Result<Vec<NewFile>, InitError> {
        let foreign = |name: &str| InitError::Exists(directory.join(name));
        let password = if directory.has(URL) {
            self.generated_password(&directory.read(URL)?).ok_or_else(|| foreign(URL))?.to_owned()
        } else {
            random_password()
        };

        let mut files = self.files(setup, &password)?;
        for file in files.iter_mut().filter(|file| file.name != URL && directory.has(&file.name)) {
            let existing = directory.read(&file.name)?;
            let is_ours = if file.is_secret { existing.contains(&password) } else { existing.trim() == file.content.trim() };
            if !is_ours {
                return Err(foreign(&file.name));
            }
            file.content = existing;
        }

        // The next run finds the password in the URL, so that file is written first.
        files.sort_by_key(|file| file.name != URL);
        Ok(files)
    }

    fn generated_password(self, url: &str) -> Option<&str> {
        let (scheme, rest) = url.split_once("://landline:")?;
        let (password, _) = rest.split_once('@')?;
        let is_own_scheme = scheme.starts_with(if self == Self::Postgres { "postgres" } else { "redis" });
        (is_own_scheme && password.bytes().all(|byte| byte.is_ascii_alphanumeric())).then_some(password)
    }
}

impl Ca<'_> {
    pub fn of(setup: &Setup) -> Option<Ca<'_>> {
        Broker::of(setup)?.ca(setup)
    }

    pub fn file(&self) -> String {
        format!("{}.crt", self.name)
    }

    pub fn config_map(&self, cluster: &Cluster) -> String {
        format!("{}-{}", kubernetes::full_name(cluster), self.name)
    }

    pub fn mount(&self) -> String {
        format!("/etc/{}", self.name)
    }

    /// Where the nodes read the file.
    pub fn path(&self, setup: &Setup) -> String {
        match setup.platform {
            Platform::Host => format!("/etc/landline/{}", self.file()),
            Platform::Kubernetes(_) => format!("{}/{}", self.mount(), self.file()),
        }
    }
}
