//! `landline init`: writes a directory with the files of a secured installation.
//!
//! The first run creates the files, and records its flags. A later run adds keys, renews the certificate or [adds a database](growth).
//! The files that the
//! nodes reload, which are the certificate, the public keys and the policy, are the same on Kubernetes and on a host.
//!
//! The directory is kept in version control without its secrets. Whatever is committed can be applied and [checked](review) in a
//! clone. The [secrets] are applied one at a time, so that an old copy of one is never applied along with another change.

mod accounts;
mod administrators;
mod applied;
pub(crate) mod arguments;
mod broker;
mod capacity;
mod certificate;
mod connection;
mod convert;
mod database;
mod directory;
mod edit;
pub(super) mod encryption;
mod endpoint;
mod error;
mod gitignore;
mod growth;
mod host;
mod kubernetes;
mod kustomization;
mod manifests;
mod redis;
pub(super) mod review;
pub(super) mod secrets;
mod setup;
mod signing;
mod values;

use std::path::Path;

pub(super) use self::error::InitError;
use self::{
    accounts::Account,
    arguments::{Common, Init, Secret},
    broker::Broker,
    directory::{Directory, NewFile},
    kustomization::Kustomization,
    setup::{Platform, Setup},
};
use super::{CommandError, arguments::Sources, terminal};

/// Receives the audit log. No team or application may have this project, because its roles would let it change the log.
const AUDIT_PROJECT: &str = "landline-audit";
const PASSWORD: &str = "password";

const APPLY_HEADING: &str = "Run `git pull` if the directory is shared, and apply the change. The nodes need no restart:";
const NOTHING_TO_ADD: &str = "The key files exist, so nothing was changed. To renew the certificate, leave out --app and --team.";

pub(super) fn run(command: &Init, sources: &Sources) -> Result<(), CommandError> {
    if sources.has_overrides() {
        return Err(InitError::Setting.into());
    }

    terminal::print(&initialize(command)?)?;
    Ok(())
}

/// Whether `landline init` has completed in this directory.
pub(super) fn is_directory(path: &Path) -> bool {
    path.join(setup::RECORD).exists()
}

/// Returns the lines to print.
fn initialize(command: &Init) -> Result<Vec<String>, InitError> {
    let (common, given) = command.parts();
    let accounts = Account::requested(common);

    if let Some(email) = &common.add_admin {
        if !is_directory(&common.directory) {
            return Err(InitError::AdminWithoutInstallation);
        }

        let directory = Directory::lock(&common.directory)?;
        let setup = Setup::read(&common.directory)?;
        setup.check_unchanged(&given)?;
        return administrators::add(&directory, &setup, email, common.expires_in);
    }

    if !is_directory(&common.directory) && !common.convert {
        return create(common, &given, &accounts);
    }

    let directory = Directory::lock(&common.directory)?;
    let setup = Setup::read(&common.directory)?;
    if given.site.encrypt && (!setup.site.encrypt || encryption::lacks_default_key(&directory)) {
        let adds_database = Broker::of(&setup).is_none() && Broker::of(&given).is_some();
        let has_other_task = adds_database || !accounts.is_empty() || common.expires_in.is_some() || common.convert;
        return match (has_other_task, setup.site.encrypt) {
            (true, _) => Err(InitError::EncryptWithOtherChange),
            (false, true) => encryption::complete(&directory, &setup, &given),
            (false, false) => encryption::add(&directory, setup, &given),
        };
    }
    if let Some(broker) = growth::requested(&directory, &setup, &given, !accounts.is_empty()) {
        let has_other_task = !accounts.is_empty() || common.expires_in.is_some() || common.convert;
        return if has_other_task {
            Err(InitError::ConversionWithOtherTask)
        } else {
            growth::run(&directory, setup, &given, broker)
        };
    }
    setup.check_unchanged(&given)?;

    if common.convert {
        return convert::run(&directory, &setup);
    }
    if accounts.is_empty() && common.expires_in.is_some() {
        return Err(InitError::LifetimeWithoutKey);
    }

    let is_renewal = accounts.is_empty();
    let mut report = if is_renewal {
        vec![certificate::renew(&directory, &setup)?, format!("Commit {} to version control.", certificate::CHAIN)]
    } else {
        accounts::add(&directory, &accounts, &endpoint::token_uri(&directory, &setup)?, common.expires_in)?
    };
    if report.is_empty() {
        return Ok(vec![NOTHING_TO_ADD.to_owned()]);
    }

    report.extend(gitignore::update(&directory));

    let apply = match &setup.platform {
        Platform::Host => vec![host::install(if is_renewal { certificate::CHAIN } else { accounts::CHANGED_FILES })],
        Platform::Kubernetes(_) if is_renewal => vec![Secret::Tls.replace_command()],
        Platform::Kubernetes(cluster) => {
            // A directory can have been edited to do without the kustomization.
            let secrets = Kustomization::read(directory.path()).map(|file| file.secrets(cluster)).unwrap_or_default();
            let mut apply = vec![kustomization::APPLY.to_owned()];
            if !secrets.is_empty() {
                report.push(convert::ADVICE.to_owned());
            }
            if secrets.iter().any(|secret| !directory.has(secret.file())) {
                apply.insert(0, convert::COMMAND.to_owned());
            }
            apply
        }
    };
    report.extend([String::new(), APPLY_HEADING.to_owned()]);
    report.extend(commands(&common.directory, apply));
    Ok(report)
}

/// Writes all files or none.
fn create(common: &Common, setup: &Setup, accounts: &[Account]) -> Result<Vec<String>, InitError> {
    setup.check_complete()?;

    let mut files = certificate::files(setup)?;
    files.extend(accounts::files(setup, accounts, common.expires_in)?);
    files.push(NewFile::secret(PASSWORD, "the password of the console and the backups", random_password() + "\n"));
    files.push(signing::file());
    let broker = Broker::of(setup);
    if let Some(broker) = broker {
        files.extend(broker.files(setup, &random_password())?);
    }
    files.extend(setup.site.encrypt.then(encryption::file));

    let (platform_files, next) = match &setup.platform {
        Platform::Kubernetes(cluster) => (kubernetes::files(setup, cluster), kubernetes::commands(setup, cluster)),
        Platform::Host => (host::files(setup), host::commands(setup)),
    };
    files.extend(platform_files);
    files.push(connection::file(setup));
    files.push(gitignore::file());
    // The record comes last: it marks the directory as complete.
    files.push(setup.record()?);

    Directory::create(&common.directory)?.write_new(&files)?;

    let mut report = listing("Keep these files in version control:", files.iter().filter(|file| !file.is_secret));
    report.extend(listing("Keep these secrets out of it, and store a copy safely:", files.iter().filter(|file| file.is_secret)));
    report.push(format!("Made serviceAccount:{} an administrator of every project.", setup.admin_email()));
    report.extend(accounts.iter().map(Account::describe_grants).chain([String::new()]));
    report
        .extend(broker.and_then(|broker| broker.advice(setup)).into_iter().flat_map(|advice| [advice.to_owned(), String::new()]));
    report.extend(setup.site.encrypt.then(|| [encryption::ADVICE.to_owned(), String::new()]).into_iter().flatten());

    report.push("Next, for a new installation, run:".to_owned());
    report.extend(commands(&common.directory, broker.map(Broker::command).into_iter().chain(next).collect()));
    Ok(report)
}

fn listing<'a>(heading: &str, files: impl Iterator<Item = &'a NewFile>) -> Vec<String> {
    let mut lines = vec![heading.to_owned()];
    lines.extend(files.map(|file| format!("  {:<24} {}", file.name, file.purpose)));
    lines.push(String::new());
    lines
}

/// Indents the commands, after one that enters the directory.
fn commands(directory: &Path, commands: Vec<String>) -> impl Iterator<Item = String> {
    let quoted = directory.to_string_lossy().replace('\'', r"'\''");
    let enter = (directory != Path::new(".")).then(|| format!("cd -- '{quoted}'"));
    enter.into_iter().chain(commands).map(|command| format!("  {command}"))
}

fn random_password() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// A YAML string or list of strings, in JSON's syntax.
fn yaml(value: impl Into<serde_json::Value>) -> String {
    value.into().to_string()
}
