//! Where libpq finds what a connection string leaves out: a service file, `PG*` variables and files in the home directory.

use std::{
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use super::{Parameters, keywords, syntax};
use crate::util::text_file;

/// Looks up an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Where the packages of Debian and Red Hat, and a build from source, keep `pg_service.conf`.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/etc/postgresql-common", "/etc/sysconfig/pgsql", "/usr/local/pgsql/etc"];

pub fn process_environment(name: &str) -> Option<String> {
    if name == "HOME" { std::env::home_dir()?.into_os_string().into_string().ok() } else { std::env::var(name).ok() }
}

fn in_home(environment: Environment<'_>, name: &str) -> Option<PathBuf> {
    Some(Path::new(&environment("HOME")?).join(name)).filter(|path| path.is_file())
}

/// Adds the parameters of a service from the first file that defines it.
pub fn add_service(given: &mut Parameters, service: &str, environment: Environment<'_>) -> Result<(), String> {
    let named = given.get("servicefile").cloned().or_else(|| environment("PGSERVICEFILE")).map(PathBuf::from);
    let directories = environment("PGSYSCONFDIR").map_or_else(|| SYSTEM_DIRECTORIES.map(String::from).to_vec(), |one| vec![one]);
    let system = directories.iter().map(|directory| Path::new(directory).join("pg_service.conf")).filter(|path| path.is_file());
    for path in named.or_else(|| in_home(environment, ".pg_service.conf")).into_iter().chain(system) {
        let found = text_file::read(&path).map_err(|error| error.to_string()).and_then(|text| section(&text, service));
        if let Some(parameters) = found.map_err(|error| format!("service file {}: {error}", path.display()))? {
            for (name, value) in parameters {
                given.entry(name).or_insert(value);
            }
            return Ok(());
        }
    }
    Err(format!("no service file defines the service {service:?}; set PGSERVICEFILE to the file that does"))
}

/// Errors give the line's number only, because the line may contain a password.
fn section(text: &str, service: &str) -> Result<Option<Vec<(String, String)>>, String> {
    let header = format!("[{service}]");
    let mut lines = (1..).zip(text.lines().map(str::trim_ascii)).skip_while(|(_, line)| !line.starts_with(&header));
    if lines.next().is_none() {
        return Ok(None);
    }
    let parameter = |(number, line): (u32, &str)| {
        let (name, value) = line.split_once('=').ok_or_else(|| format!("line {number} must have the form name=value"))?;
        // Spaces after the sign belong to the value, unless there are some before it too.
        let value = if name.ends_with([' ', '\t']) { value.trim_ascii_start() } else { value };
        match name.trim_ascii_end() {
            "service" | "servicefile" | "libpq_env" => Err(format!("line {number}: a service cannot set {name}")),
            name if keywords::is_known(name) => Ok(syntax::canonical(name.into(), value.into())),
            _ => Err(format!("line {number} has an unknown parameter")),
        }
    };
    let lines = lines.take_while(|(_, line)| !line.starts_with('['));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(parameter).collect::<Result<_, _>>().map(Some)
}

/// The keyword, variable and value of each `PG*` variable that is set.
fn variables(environment: Environment<'_>) -> Vec<(&'static str, &'static str, String)> {
    let named = keywords::APPLIED.iter().filter(|(_, variable)| !variable.is_empty());
    let set = named.filter_map(|(name, variable)| Some((*name, *variable, environment(variable)?)));
    let obsolete = environment("PGREQUIRESSL").filter(|value| value.starts_with('1'));
    let obsolete = obsolete.map(|_| ("sslmode", "PGREQUIRESSL", "require".into()));
    set.filter(|(.., value)| !value.is_empty()).chain(obsolete).collect()
}

/// Adds the `PG*` variables and those default files that exist. Returns warnings.
pub fn add_environment(given: &mut Parameters, environment: Environment<'_>) -> Vec<String> {
    for (name, _, value) in variables(environment) {
        given.entry(name.into()).or_insert(value);
    }
    given.retain(|_, value| !value.is_empty());
    let files =
        [("sslrootcert", "root.crt"), ("sslcrl", "root.crl"), ("sslcert", "postgresql.crt"), ("sslkey", "postgresql.key")];
    for (name, file) in files {
        let applies = match name {
            "sslcrl" => !given.contains_key("sslcrldir"),
            "sslkey" => given.contains_key("sslcert"),
            _ => true,
        };
        if let Some(path) = in_home(environment, &format!(".postgresql/{file}")).filter(|_| applies) {
            given.entry(name.into()).or_insert_with(|| path.display().to_string());
        }
    }
    let passfile = environment("PGPASSFILE").map(PathBuf::from).or_else(|| in_home(environment, ".pgpass"));
    if let Some(path) = passfile.filter(|_| !given.contains_key("passfile"))
        && let Ok(metadata) = path.metadata()
    {
        if metadata.permissions().mode() & 0o077 != 0 {
            return vec![format!("{} is ignored because other users can access it; set its mode to 0600", path.display())];
        }
        given.insert("passfile".into(), path.display().to_string());
    }
    Vec::new()
}

/// Adds only the variables that ask for more security than a parameter's default, where the string lacks that parameter. None
/// of them can redirect a connection. Returns their names.
pub fn add_demands(given: &mut Parameters, environment: Environment<'_>) -> Vec<&'static str> {
    let mut demands = variables(environment);
    // An unknown value counts as a demand, so that a misspelled one is rejected.
    demands.retain(|(name, _, value)| match (*name, value.as_str()) {
        _ if given.contains_key(*name) => false,
        ("sslmode" | "channel_binding" | "gssencmode" | "sslcertmode", "disable" | "allow" | "prefer") => false,
        // `system` implies verify-full, and conflicts with every other mode.
        ("sslmode", _) => given.get("sslrootcert").is_none_or(|file| file != "system"),
        ("channel_binding" | "gssencmode" | "sslcertmode" | "ssl_min_protocol_version", _) => true,
        ("sslrootcert" | "sslcrl" | "sslcrldir" | "require_auth" | "requirepeer", _) => true,
        _ => false,
    });

    let mut added = Vec::new();
    for (name, variable, value) in demands {
        given.entry(name.into()).or_insert(value);
        added.push(variable);
    }
    added
}

/// The directory of the Unix socket that is used when no host is given.
pub fn socket_directory() -> &'static str {
    Some("/var/run/postgresql").filter(|packaged| Path::new(packaged).is_dir()).unwrap_or("/tmp")
}

/// The name of the account that runs this process, which is the default user.
pub fn account_name() -> Option<String> {
    let (accounts, uid) = (std::fs::read_to_string("/etc/passwd").unwrap_or_default(), rustix::process::geteuid().as_raw());
    let account = accounts.lines().find(|line| line.split(':').nth(2) == Some(&uid.to_string()));
    account.and_then(|line| line.split(':').next()).map(String::from).or_else(|| std::env::var("USER").ok())
}
