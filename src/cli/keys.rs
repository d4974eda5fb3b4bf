//! `landline keys`: creates, imports, lists and revokes service account keys.

pub(crate) mod arguments;

use std::{
    io::{self, ErrorKind, Write},
    path::Path,
    time::Duration,
};

use self::arguments::{Create, FileCommand, Import};
use super::{CommandError, terminal::OutputError};
use crate::{
    auth::{
        KeyFile, KeysError, Registry, jwt,
        keys::{IssuedKey, import},
    },
    broker::factory::create_data_directory,
    settings::Config,
};

pub(crate) fn run(command: &FileCommand, config: &Config) -> Result<(), CommandError> {
    let path = config.keys_file();
    if path.as_os_str().is_empty() {
        return Err(CommandError::NoKeysFile);
    }

    if config.auth.keys_file.as_os_str().is_empty() && super::init::is_directory(Path::new(".")) {
        eprintln!(
            "landline: keys: warning: using {}; for this directory's keys, add --set AUTH_KEYS_FILE=keys.json",
            path.display()
        );
    }

    let output = match command {
        FileCommand::Create(arguments) => create(arguments, &path, config),
        FileCommand::List { long } => list(&path, *long),
        FileCommand::Delete { id } => delete(&path, id),
        FileCommand::Import(arguments) => import_keys(arguments, &path, config),
    }?;

    let mut out = std::io::stdout().lock();
    out.write_all(output.as_bytes()).and_then(|()| out.flush()).map_err(OutputError)?;
    Ok(())
}

fn create(arguments: &Create, path: &Path, config: &Config) -> Result<String, KeysError> {
    let (mut file, key) = KeyFile::create(&email(arguments), &arguments.project, &token_uri(arguments, config))?;
    if let Some(domain) = &arguments.universe_domain {
        file.universe_domain.clone_from(domain);
    }

    prepare_directory(path, config)?;
    // The private key first: without it, nobody could use the public key.
    file.write(&arguments.out).map_err(explain_existing_file)?;

    let output = format!("{}: key {} of serviceAccount:{}\n", arguments.out.display(), key.id, key.email);
    register(path, vec![key], arguments.expires_in)?;
    Ok(output)
}

fn list(path: &Path, has_times: bool) -> Result<String, KeysError> {
    let describe = |key: &IssuedKey| {
        let times = if has_times { format!(" {}", describe_times(key.created, key.expires)) } else { String::new() };
        format!("{} serviceAccount:{}{times}\n", key.id, key.email)
    };
    Ok(Registry::load(path)?.keys.iter().map(describe).collect())
}

fn delete(path: &Path, id: &str) -> Result<String, KeysError> {
    // Checked first, because a change creates the directory and a lock file.
    Registry::load(path)?.find(id).ok_or_else(|| KeysError::Unknown(id.to_owned()))?;

    Registry::change(path, |registry| {
        let before = registry.keys.len();
        registry.keys.retain(|key| key.id != id);
        if registry.keys.len() == before { Err(KeysError::Unknown(id.to_owned())) } else { Ok(()) }
    })?;
    Ok(format!("deleted {id}\n"))
}

fn import_keys(arguments: &Import, path: &Path, config: &Config) -> Result<String, KeysError> {
    let warn = |warning: String| eprintln!("landline: keys: warning: {warning}");
    let keys = import::read(&arguments.file, &arguments.email, arguments.id.as_deref(), warn)?;

    let describe = |key: &IssuedKey| format!("imported key {} of serviceAccount:{} into {}\n", key.id, key.email, path.display());
    let output = keys.iter().map(describe).collect();

    prepare_directory(path, config)?;
    register(path, keys, arguments.expires_in)?;
    Ok(output)
}

/// The times are in seconds since the epoch.
pub(super) fn describe_times(created: u64, expires: Option<u64>) -> String {
    let verb = if expires.is_some_and(|end| end <= jwt::now()) { "expired" } else { "expires" };
    format!("created {} {verb} {}", describe_time(created), expires.map_or("never".into(), describe_time))
}

pub(super) fn describe_time(seconds: u64) -> String {
    crate::model::text::format_time(seconds.saturating_mul(1000))
}

fn explain_existing_file(error: KeysError) -> KeysError {
    match error {
        KeysError::File(path, cause) if cause.kind() == ErrorKind::AlreadyExists => {
            let text = "already exists, so no key was created; choose another path with --out, or remove the file";
            KeysError::File(path, io::Error::new(cause.kind(), text))
        }
        other => other,
    }
}

/// Creates the embedded broker's data directory, if the keys file is in it.
fn prepare_directory(path: &Path, config: &Config) -> Result<(), KeysError> {
    if let Some(data) = config.broker.engine().data_directory().filter(|data| path.starts_with(data)) {
        create_data_directory(data).map_err(|error| KeysError::File(path.to_owned(), error))?;
    }
    Ok(())
}

/// Adds all of the keys or none.
fn register(path: &Path, mut keys: Vec<IssuedKey>, lifetime: Option<Duration>) -> Result<(), KeysError> {
    for key in &mut keys {
        key.expires = lifetime.map(|lifetime| key.created + lifetime.as_secs());
    }

    Registry::change(path, |registry| {
        keys.into_iter().try_for_each(|key| registry.add(key)).map_err(|problem| KeysError::Content(path.to_owned(), problem))
    })
}

fn email(create: &Create) -> String {
    create.email.clone().unwrap_or_else(|| format!("client-{:08x}@landline.local", rand::random::<u32>()))
}

/// Where the client exchanges assertions for tokens.
fn token_uri(create: &Create, config: &Config) -> String {
    if let (None, Some(domain)) = (&create.endpoint, &create.universe_domain) {
        return format!("https://pubsub.{domain}/token");
    }

    let scheme = if config.api.tls.is_set() { "https" } else { "http" };
    let address = match (&create.endpoint, config.api.advertised_endpoint.as_str()) {
        (Some(endpoint), _) if endpoint.contains("://") => return format!("{}/token", endpoint.trim_end_matches('/')),
        (Some(endpoint), _) => endpoint.clone(),
        (None, "") => format!("localhost:{}", config.api.port),
        (None, advertised) => advertised.to_owned(),
    };
    format!("{scheme}://{address}/token")
}
