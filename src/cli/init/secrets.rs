//! `landline secrets`: prints and rotates the secrets that the nodes read.

use std::{
    fs,
    io::{self, IsTerminal},
    path::Path,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use clap::ValueEnum;

use super::{
    InitError, PASSWORD,
    arguments::{Cluster, Secret, Secrets},
    broker::URL,
    certificate::{self, CA, CHAIN, KEY},
    convert, database,
    directory::Directory,
    encryption, host, kubernetes,
    kustomization::{self, Kustomization},
    random_password, redis,
    setup::{Platform, Setup},
    signing, yaml,
};
use crate::{
    cli::{CommandError, arguments::Sources, terminal},
    util::stderr::note,
};

impl Secret {
    /// The file that is not in version control.
    pub(super) fn file(self) -> &'static str {
        match self {
            Self::Password => PASSWORD,
            Self::Tls => KEY,
            Self::Signing => signing::FILE,
            Self::Database | Self::Redis => URL,
            Self::Encryption => encryption::FILE,
        }
    }

    /// The name of the Kubernetes Secret.
    pub(super) fn object(self, cluster: &Cluster) -> String {
        let suffix = match self {
            Self::Password => "console",
            Self::Tls => "tls",
            Self::Signing => "signing",
            Self::Database => "postgres",
            Self::Redis => "redis",
            Self::Encryption => "encryption",
        };
        format!("{}-{suffix}", kubernetes::full_name(cluster))
    }

    /// The keys of that Secret, each with its file.
    pub(super) fn data(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Password => &[(PASSWORD, PASSWORD)],
            Self::Tls => &[(CHAIN, CHAIN), (KEY, KEY), (CA, CA)],
            Self::Signing => &[(signing::FILE, signing::FILE)],
            Self::Database => &[("uri", URL)],
            Self::Redis => &[("url", URL)],
            Self::Encryption => &[(encryption::FILE, encryption::FILE)],
        }
    }

    /// `replace` fails in a cluster without the installation. Unlike `apply`, it leaves no annotation by which kubectl prunes.
    pub(super) fn replace_command(self) -> String {
        format!("{} | kubectl replace -f -", self.print_command())
    }

    pub(super) fn print_command(self) -> String {
        let name = self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        format!("landline secrets print {name}")
    }

    fn check_exists(self, directory: &Directory, setup: &Setup) -> Result<(), InitError> {
        match self {
            Self::Signing => signing::check_used(directory, setup),
            Self::Tls if setup.issuer().is_some() => Err(InitError::RenewedByCertManager),
            Self::Database if setup.site.postgres.is_empty() => Err(InitError::NoDatabase),
            Self::Redis if setup.site.redis.is_empty() => Err(InitError::NoRedis),
            Self::Encryption if !setup.site.encrypt => Err(InitError::NoEncryption),
            _ => Ok(()),
        }
    }
}

pub(in crate::cli) fn run(command: &Secrets, sources: &Sources) -> Result<(), CommandError> {
    if sources.has_overrides() {
        return Err(CommandError::Secrets(InitError::Setting));
    }

    terminal::write(&output(command).map_err(CommandError::Secrets)?)?;
    Ok(())
}

/// Returns all Secrets or none, so that a missing file changes nothing in the cluster.
fn output(command: &Secrets) -> Result<String, InitError> {
    let directory = Directory::lock(Path::new("."))?;
    let setup = Setup::read(directory.path())?;

    if let Platform::Kubernetes(cluster) = &setup.platform
        && directory.has(kustomization::NAME)
    {
        let file = Kustomization::read(directory.path())?;
        file.check_namespace(cluster)?;
        if !file.secrets(cluster).is_empty() {
            note(convert::ADVICE);
        }
    }

    match (command, &setup.platform) {
        (Secrets::Print { .. }, Platform::Host) => Err(InitError::OnlyKubernetes("print")),
        (Secrets::Print { secret: Some(secret) }, Platform::Kubernetes(cluster)) => {
            secret.check_exists(&directory, &setup)?;
            manifest(&directory, cluster, *secret)
        }
        (Secrets::Print { secret: None }, Platform::Kubernetes(cluster)) => {
            let secrets = Secret::value_variants().iter().filter(|secret| secret.check_exists(&directory, &setup).is_ok());
            secrets.map(|secret| manifest(&directory, cluster, *secret)).collect()
        }

        (Secrets::Rotate { secret, admin_url, force }, Platform::Host) => {
            let files = rotate(&directory, &setup, *secret, admin_url.as_deref(), *force)?;
            let restart = if *secret == Secret::Signing { ", and restart each node" } else { ". The nodes need no restart" };
            Ok(format!("Apply the change{restart}:\n  {}\n", host::install(files)))
        }
        (Secrets::Rotate { .. }, Platform::Kubernetes(_)) if io::stdout().is_terminal() => Err(InitError::Terminal),
        (Secrets::Rotate { secret, admin_url, force }, Platform::Kubernetes(cluster)) => {
            rotate(&directory, &setup, *secret, admin_url.as_deref(), *force)?;
            note(&format!("If kubectl fails, run `{}`.", secret.replace_command()));
            manifest(&directory, cluster, *secret)
        }
    }
}

/// Returns the changed files that the nodes read.
fn rotate(
    directory: &Directory,
    setup: &Setup,
    secret: Secret,
    admin_url: Option<&str>,
    force: bool,
) -> Result<&'static str, InitError> {
    secret.check_exists(directory, setup)?;

    match (secret, admin_url) {
        (Secret::Password, None) => {
            directory.commit(PASSWORD, directory.stage_secret(PASSWORD, &(random_password() + "\n"))?)?;
            note("Replaced the file password. Store a copy safely.");
            Ok(PASSWORD)
        }
        (Secret::Tls, None) => {
            certificate::replace_key(directory, setup)?;
            note("Replaced tls.key and tls.crt. Store a copy of the key safely, and commit the certificate.");
            Ok("tls.crt tls.key")
        }
        (Secret::Signing, None) => {
            signing::rotate(directory)?;
            note("Wrote signing-secret.key. Store a copy safely, apart from the archives. A node reads it when it starts.");
            Ok(signing::FILE)
        }
        (Secret::Database, Some(url)) => {
            database::replace_password(directory, url, force)?;
            note("Replaced the password in the database and in its files. Store a copy of broker-url and database.sql safely.");
            Ok(URL)
        }
        (Secret::Redis, Some(urls)) => {
            redis::add_password(directory, urls, force)?;
            note("Added a password in Redis, and wrote it to broker-url. Store a copy of that file safely.");
            note(&format!("When every node has the file, remove the old password with `{}`.", redis::COMMAND));
            Ok(URL)
        }
        (Secret::Encryption, _) => Err(InitError::EncryptionRotation),
        _ => Err(InitError::UnusedAdminUrl),
    }
}

fn manifest(directory: &Directory, cluster: &Cluster, secret: Secret) -> Result<String, InitError> {
    directory.secret(secret.file())?;
    if secret == Secret::Tls {
        certificate::current(directory)?;
    }
    if secret == Secret::Encryption {
        encryption::check(directory)?;
    }

    let mut text = format!(
        "---\napiVersion: v1\nkind: Secret\nmetadata:\n  name: {}\n  namespace: {}\ntype: {}\ndata:\n",
        secret.object(cluster),
        yaml(kubernetes::namespace(cluster)),
        if secret == Secret::Tls { "kubernetes.io/tls" } else { "Opaque" }
    );
    for (key, file) in secret.data() {
        let path = directory.join(file);
        let content = fs::read(&path).map_err(InitError::file(&path))?;
        if content.trim_ascii().is_empty() {
            return Err(InitError::Invalid(path, "the file is empty".to_owned()));
        }

        text += &format!("  {key}: {}\n", yaml(STANDARD.encode(content)));
    }
    Ok(text)
}
