//! `landline check-config --directory`: validates what is committed, without a secret, a cluster or a broker.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
};

use tokio::runtime::Runtime;

use super::{
    InitError,
    accounts::{self, KEYS, POLICY},
    applied,
    arguments::Cluster,
    encryption, host,
    kubernetes::VALUES,
    kustomization,
    manifests::Manifests,
    setup::{Platform, RECORD, Setup},
};
use crate::{
    app::{self, check},
    cli::{self, CommandError, arguments::Sources, terminal},
    settings::{self, BrokerAddress, Config, Wrong},
    tls,
    util::{stderr::note, task, text_file},
};

/// The names under which the manual keeps files for `landline apply`.
const RESOURCE_FILES: [&str; 3] = ["resources.yaml", "resources.yml", "resources.json"];

/// Overrides for the files that are read together with the settings, and that are secret.
const WITHOUT_SECRETS: [&str; 2] = ["BROKER_URL_FILE=", "OTLP_HEADERS_FILE="];

pub(in crate::cli) fn run(directory: &Path, chart: Option<&str>, sources: &Sources) -> Result<(), CommandError> {
    if sources.has_overrides() {
        return Err(CommandError::CheckDirectory(InitError::Setting));
    }

    let mut review = Review { directory, runtime: cli::runtime()?, checked: Vec::new() };
    review.check(chart).map_err(CommandError::CheckDirectory)?;

    terminal::print(&[format!("No errors in {}.", review.checked.join(", "))])?;
    Ok(())
}

struct Review<'a> {
    directory: &'a Path,
    runtime: Runtime,
    /// The files that were examined.
    checked: Vec<&'static str>,
}

impl Review<'_> {
    fn check(&mut self, chart: Option<&str>) -> Result<(), InitError> {
        let setup = Setup::read(self.directory)?;
        self.check_text()?;

        let config = match (&setup.platform, chart) {
            (Platform::Kubernetes(cluster), Some(chart)) => self.check_release(cluster, chart)?,
            (Platform::Kubernetes(_), None) => return Err(InitError::MissingChart),
            (Platform::Host, None) => self.check_host()?,
            (Platform::Host, Some(_)) => return Err(InitError::OnlyKubernetes("--chart")),
        };

        if setup.site.encrypt && config.encryption_keys_file.as_os_str().is_empty() {
            let why = "has `encrypt`, but the settings give the nodes no encryption keys; add this line to them";
            let line = encryption::setting(&setup);
            return Err(InitError::Invalid(self.directory.join(RECORD), format!("{why}: {}", line.trim_end())));
        }

        self.check_keys()?;
        self.checked.extend([POLICY, KEYS]);

        for name in RESOURCE_FILES {
            let path = self.directory.join(name);
            if path.exists() {
                self.check_resources(&config, path)?;
                self.checked.push(name);
            }
        }
        Ok(())
    }

    /// No file has a conflict marker, and the certificate files have only certificates.
    fn check_text(&self) -> Result<(), InitError> {
        for entry in fs::read_dir(self.directory).map_err(InitError::file(self.directory))? {
            let path = entry.map_err(InitError::file(self.directory))?.path();
            // `git mergetool` keeps the conflict in a backup with the extension `orig`.
            let extension = path.extension().unwrap_or_default();
            if extension != "orig" {
                text_file::check_merged(&path).map_err(InitError::file(&path))?;
            }
            if extension == "crt" {
                tls::identity::read_certificates(&path)?;
                if text_file::read(&path).is_ok_and(|text| text.contains("PRIVATE KEY-----")) {
                    return Err(InitError::Invalid(path, "has a private key, which must not be committed".to_owned()));
                }
            }
        }
        Ok(())
    }

    fn check_keys(&self) -> Result<(), InitError> {
        let path = self.directory.join(KEYS);
        let mut ids = HashSet::new();

        match accounts::public_keys(&path)?.keys.into_iter().find(|key| !ids.insert(key.id.clone())) {
            Some(key) => Err(InitError::Invalid(path, format!("the key {} is listed twice; check the last merge", key.id))),
            None => Ok(()),
        }
    }

    fn check_host(&mut self) -> Result<Config, InitError> {
        let path = self.directory.join(host::SETTINGS);
        let loaded = settings::load_for_node(Some(&path), [], &WITHOUT_SECRETS.map(str::to_owned));
        let mut config = validated(loaded, &path)?;
        config.auth.policy_file = self.directory.join(POLICY);

        self.check_resources(&config, self.preloaded_file(&config))?;
        self.checked.push(host::SETTINGS);
        Ok(config)
    }

    fn check_release(&mut self, cluster: &Cluster, chart: &str) -> Result<Config, InitError> {
        let path = self.directory.join(VALUES);
        let manifests = Manifests::render(self.directory, cluster, chart)?;
        let environment = manifests.environment();
        let environment = environment.ok_or_else(|| InitError::Invalid(chart.into(), "is not Landline's chart".to_owned()))?;

        let overrides = WITHOUT_SECRETS.map(str::to_owned);
        let loaded = if environment.is_complete {
            settings::load_for_node(None, environment.variables, &overrides)
        } else {
            note("landline: warning: the settings that come from Secrets are not checked");
            settings::load_for_tool(None, environment.variables, &overrides)
        };
        let mut config = validated(loaded, &path)?;
        applied::check(self.directory, cluster, &manifests, &config)?;
        config.auth.policy_file = self.directory.join(POLICY);

        let mounted = tempfile::tempdir().map_err(InitError::file(&std::env::temp_dir()))?;
        let preload = match manifests.file("preload.json") {
            Some(content) => {
                let file = mounted.path().join("preload");
                fs::write(&file, content).map_err(InitError::file(&file))?;
                file
            }
            None => self.preloaded_file(&config),
        };

        self.check_resources(&config, preload).map_err(|error| {
            let (text, temporary) = (error.to_string(), format!("{}/", mounted.path().display()));
            if text.contains(&temporary) { InitError::Invalid(path, text.replace(&temporary, "")) } else { error }
        })?;

        self.checked.extend([VALUES, kustomization::NAME]);
        Ok(config)
    }

    /// The directory's file with the name of `PRELOAD_FILE`, or an empty path.
    fn preloaded_file(&self, config: &Config) -> PathBuf {
        match config.preload.file.file_name().map(|name| self.directory.join(name)) {
            Some(path) if !path.exists() => {
                note(&format!("landline: warning: PRELOAD_FILE is not checked, because {} is missing", path.display()));
                PathBuf::new()
            }
            other => other.unwrap_or_default(),
        }
    }

    /// Checks the policy, and the resources in the file unless its path is empty.
    fn check_resources(&self, config: &Config, file: PathBuf) -> Result<(), InitError> {
        let mut config = config.clone();
        config.preload.file = file;
        Ok(task::block_on(&self.runtime, check::resources(&config))?)
    }
}

/// Checks the broker's URL, and that the settings name the directory's keys and policy.
fn validated(loaded: Result<settings::Effective, Vec<Wrong>>, source: &Path) -> Result<Config, InitError> {
    let invalid = |text: String| InitError::Invalid(source.to_owned(), text);
    let mut config = loaded.map_err(|errors| invalid(cli::error::lines(&errors)))?.config;

    if let BrokerAddress::Redis(url) | BrokerAddress::Postgres(url) = &mut config.broker.address {
        *url = without_files(url);
    }
    config.broker.address.engine().check_url().map_err(|why| invalid(app::Error::BrokerUrl(why).to_string()))?;

    for (setting, path, file) in
        [("AUTH_POLICY_FILE", &config.auth.policy_file, POLICY), ("AUTH_KEYS_FILE", &config.auth.keys_file, KEYS)]
    {
        if !path.ends_with(file) {
            return Err(invalid(format!("{setting} does not name {file}, so the nodes would ignore that file")));
        }
    }

    Ok(config)
}

/// Removes the parameters that name a file on the node.
fn without_files(url: &str) -> String {
    let Some((address, query)) = url.split_once('?') else { return url.to_owned() };
    let kept: Vec<_> = query.split('&').filter(|parameter| !parameter.contains("=/") && !parameter.contains("=%2F")).collect();
    if kept.is_empty() { address.to_owned() } else { format!("{address}?{}", kept.join("&")) }
}
