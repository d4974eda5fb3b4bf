//! Why `landline init`, or another command for its directory, failed.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{app, auth::KeysError, tls::TlsError};

#[derive(Debug, thiserror::Error)]
pub(crate) enum InitError {
    #[error("{0} is required for a new installation")]
    MissingFlag(&'static str),
    #[error(
        "this directory was created with another value of --{0}; edit its files instead. Another name needs another CA; see Changing the CA in the manual"
    )]
    ChangedFlag(String),
    #[error("this directory was created by `landline init {0}`")]
    OtherPlatform(&'static str),
    #[error("--set has no effect on this command; edit the settings that it writes")]
    Setting,
    #[error("--expires-in applies only to the keys of --app, --team and --add-admin; to renew the certificate, leave it out")]
    LifetimeWithoutKey,
    #[error("--add-admin needs a directory from `landline init`; name the first administrator with --admin")]
    AdminWithoutInstallation,
    #[error("--postgres or --redis converts this directory, so nothing was changed; add keys or use --convert in a separate run")]
    ConversionWithOtherTask,
    #[error("add --encrypt to an existing directory in a run of its own, without flags that make other changes")]
    EncryptWithOtherChange,
    #[error("to rotate an encryption key, run `landline encryption-keys rotate NAME`, which keeps its earlier versions")]
    EncryptionRotation,
    #[error("several addresses in --redis need --redis-sentinel NAME if they are Sentinels, or else --redis-cluster")]
    SeveralRedisServers,
    #[error("--admin-url applies only to the database and to Redis")]
    UnusedAdminUrl,
    #[error("this would print a secret on the terminal, so nothing was changed; add `| kubectl replace -f -`")]
    Terminal,
    #[error("--chart is required to check values.yaml")]
    MissingChart,
    #[error("{0} applies only to Kubernetes, and this directory is for a host")]
    OnlyKubernetes(&'static str),

    #[error("{} has no init.json, so it is not a directory from `landline init`", .0.display())]
    NotInitialized(PathBuf),
    #[error("the secret {} is missing, so nothing was changed; a clone has no secrets, so copy it from where they are stored", .0.display())]
    MissingSecret(PathBuf),
    #[error("{path}: {source}", path = .0.display(), source = .1)]
    File(PathBuf, #[source] io::Error),
    #[error("{} already exists, so nothing was written; move it, or use another directory", .0.display())]
    Exists(PathBuf),
    #[error("another `landline init` is running in {}", .0.display())]
    Busy(PathBuf),
    #[error("{path}: {source}", path = .0.display(), source = .1)]
    Record(PathBuf, #[source] serde_json::Error),

    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("{} is not a current key of serviceAccount:{email}; move the file to create a new key", path.display())]
    OtherKey { path: PathBuf, email: String },
    #[error("{} is the key of serviceAccount:{email}; choose another name", path.display())]
    OtherAccount { path: PathBuf, email: String },
    #[error("{0}; nothing was changed")]
    Policy(#[source] Box<dyn std::error::Error + Send + Sync>),

    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("can't create the certificate: {0}")]
    Issue(#[from] rcgen::Error),
    #[error("{path}: the certificate is not valid for {name}, {user}", path = path.display())]
    MissingName { path: PathBuf, name: String, user: &'static str },
    #[error("{}: the certificate has no DNS name", .0.display())]
    NoNames(PathBuf),
    #[error("the certificate was not renewed, because issuer.key, issuer.crt and ca.crt can't issue a valid one: {0}")]
    Renewal(#[source] rustls::Error),
    #[error("cert-manager renews the certificate; to add a key, use --app or --team")]
    RenewedByCertManager,
    #[error("the certificate is from your own CA; to renew it, replace tls.crt and tls.key")]
    RenewedByOwner,
    #[error("{0}; run `git pull`, and check that this copy of the secrets is current")]
    StaleSecret(#[source] TlsError),

    #[error("kustomization.yaml has the namespace {edited}, but init.json has {recorded}; correct one of them")]
    OtherNamespace { edited: String, recorded: String },
    #[error("this installation has no database")]
    NoDatabase,
    #[error("this installation does not use Redis")]
    NoRedis,
    #[error("this installation does not encrypt messages; to begin, run `landline init` again with --encrypt")]
    NoEncryption,
    #[error(
        "values.yaml leaves the signing secret to the chart; first move it to this directory, as in \"Rotating secrets\" in the manual"
    )]
    NoSigningSecret,
    #[error("{}: must begin with postgres://USER:PASSWORD@HOST/DATABASE, with only letters, digits, - and _ in the user", .0.display())]
    BrokerUrl(PathBuf),
    #[error("can't run {0}: {1}")]
    Program(&'static str, #[source] io::Error),
    #[error(
        "psql failed, so no file was changed. If the login with the password in broker-url failed, --admin-url names another installation's server, or this copy of broker-url is out of date; if the password is lost, add --force"
    )]
    Psql,
    #[error("not every server has the new password, so no file was changed; if the password in broker-url is lost, add --force")]
    RedisPassword,

    #[error("{} has a layout that this command can't edit, so nothing was changed; {change}, and run it again", path.display())]
    Layout { path: PathBuf, change: String },
    #[error("{}: {}", .0.display(), .1)]
    Invalid(PathBuf, String),
    #[error(transparent)]
    Node(#[from] app::Error),
}

impl InitError {
    pub fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::File(path.to_owned(), error)
    }

    pub fn is_usage(&self) -> bool {
        matches!(
            self,
            Self::MissingFlag(_)
                | Self::ChangedFlag(_)
                | Self::OtherPlatform(_)
                | Self::Setting
                | Self::LifetimeWithoutKey
                | Self::AdminWithoutInstallation
                | Self::ConversionWithOtherTask
                | Self::EncryptWithOtherChange
                | Self::EncryptionRotation
                | Self::SeveralRedisServers
                | Self::UnusedAdminUrl
                | Self::Terminal
                | Self::MissingChart
                | Self::OnlyKubernetes(_)
        )
    }
}
