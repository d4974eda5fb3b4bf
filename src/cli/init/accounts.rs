//! The keys and roles of the administrator, applications and teams.

use std::{fs, path::Path, time::Duration};

use super::{
    InitError,
    arguments::Common,
    directory::{Directory, NewFile},
    setup::Setup,
    yaml,
};
use crate::auth::{KeyFile, ProjectPolicies, Registry, keys::IssuedKey};

/// The name of a team's own key.
pub(super) const TEAM: &str = "team";

pub(super) const KEYS: &str = "keys.json";
pub(super) const POLICY: &str = "policy.yaml";
/// What the nodes need after [`add`].
pub(super) const CHANGED_FILES: &str = "keys.json policy.yaml";

const EMPTY_POLICY: &str = "\
# Roles and quotas: AUTH_POLICY_FILE in the manual. The documents of this file are merged, and `landline init` appends one
# for each application and team.
projects: {}
";

/// The service account of an application or a team.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account {
    project: String,
    name: String,
}

impl Account {
    pub fn requested(common: &Common) -> Vec<Self> {
        let teams = common.team.iter().map(|project| (project.clone(), TEAM.to_owned()));
        let mut accounts: Vec<_> =
            common.app.iter().cloned().chain(teams).map(|(project, name)| Self { project, name }).collect();

        accounts.sort();
        accounts.dedup();
        accounts
    }

    fn email(&self) -> String {
        format!("{}@{}.landline.local", self.name, self.project)
    }

    fn member(&self) -> String {
        format!("serviceAccount:{}", self.email())
    }

    fn file_name(&self) -> String {
        format!("{}-{}.json", self.project, self.name)
    }

    /// The roles that a new account gets in its project, and the members that get them.
    fn roles(&self) -> (&'static [&'static str], Vec<String>) {
        match self.name.as_str() {
            TEAM => (&["editor"], vec![self.member(), format!("group:{}", self.project)]),
            _ => (&["publisher", "subscriber"], vec![self.member()]),
        }
    }

    pub fn describe_grants(&self) -> String {
        let (roles, members) = self.roles();
        let roles: Vec<_> = roles.iter().map(|role| format!("roles/pubsub.{role}")).collect();
        format!("Granted {} in the project {} to {}.", roles.join(" and "), self.project, members.join(" and "))
    }

    /// A document of the policy file. Its first and last lines name the account, so a merge conflict has the whole document.
    fn grants(&self) -> String {
        let (roles, members) = self.roles();

        let mut text = format!("--- # {}\nprojects:\n  {}:\n", self.email(), yaml(self.project.as_str()));
        for role in roles {
            text += &format!("    - role: roles/pubsub.{role}\n      members: {}\n", yaml(members.clone()));
        }
        text
    }

    fn create_key(&self, token_uri: &str, lifetime: Option<Duration>) -> Result<(NewFile, IssuedKey), InitError> {
        let (file, mut key) = create_key(&self.file_name(), &self.email(), &self.project, token_uri)?;
        key.expires = lifetime.map(|lifetime| key.created + lifetime.as_secs());
        Ok((file, key))
    }

    /// Whether the account has or had a key: a public key, even an expired one, or the renamed file of a revoked one.
    fn had_key(&self, directory: &Directory, registry: &Registry) -> Result<bool, InitError> {
        let entries = fs::read_dir(directory.path()).map_err(InitError::file(directory.path()))?;
        let mut copies = entries.flatten().filter(|entry| entry.file_name().to_string_lossy().contains(&self.file_name()));

        Ok(registry.keys.iter().any(|key| key.email == self.email())
            || copies.any(|entry| KeyFile::read(&entry.path()).is_ok_and(|file| file.client_email == self.email())))
    }
}

/// Fails if the key file exists but the nodes would not accept it as this account's.
pub(super) fn has_key(directory: &Directory, registry: &Registry, name: &str, email: &str) -> Result<bool, InitError> {
    let path = directory.join(name);
    if path.symlink_metadata().is_err() {
        return Ok(false);
    }

    let file = KeyFile::read(&path)?;
    if file.client_email != email {
        return Err(InitError::OtherAccount { path, email: file.client_email });
    }

    let is_current = registry.find(&file.private_key_id).is_some_and(|key| !key.has_expired());
    if is_current { Ok(true) } else { Err(InitError::OtherKey { path, email: file.client_email }) }
}

pub(super) fn create_key(name: &str, email: &str, project: &str, token_uri: &str) -> Result<(NewFile, IssuedKey), InitError> {
    let (private, public) = KeyFile::create(email, project, token_uri)?;
    let content = format!("{:#}\n", serde_json::json!(private));
    Ok((NewFile::secret(name, &format!("the key of serviceAccount:{email}"), content), public))
}

/// The first keys and the policy.
pub(super) fn files(setup: &Setup, accounts: &[Account], lifetime: Option<Duration>) -> Result<Vec<NewFile>, InitError> {
    let project = accounts.first().map_or("landline", |account| &account.project);
    let mut keys = vec![create_key("admin.json", setup.admin_email(), project, &setup.admin_token_uri())?];
    let mut policy = EMPTY_POLICY.to_owned();
    for account in accounts {
        keys.push(account.create_key(&setup.token_uri(), lifetime)?);
        policy += &account.grants();
    }

    let (mut files, keys): (Vec<_>, Vec<_>) = keys.into_iter().unzip();
    files.push(NewFile::public(KEYS, "the public keys that the nodes accept", Registry { keys }.into_json()?));
    files.push(NewFile::public(POLICY, "roles and quotas", policy));
    Ok(files)
}

/// Fails if the file is missing. It would count as empty, and applying a new one would revoke every other key.
pub(super) fn public_keys(path: &Path) -> Result<Registry, InitError> {
    fs::metadata(path).map_err(InitError::file(path))?;
    Ok(Registry::load(path)?)
}

/// Creates a key for each account that has no key file. Returns a line for each.
pub(super) fn add(
    directory: &Directory,
    accounts: &[Account],
    token_uri: &str,
    lifetime: Option<Duration>,
) -> Result<Vec<String>, InitError> {
    let keys_path = directory.join(KEYS);
    let registry = public_keys(&keys_path)?;

    let mut added = Vec::new();
    for account in accounts {
        if !has_key(directory, &registry, &account.file_name(), &account.email())? {
            added.push(account);
        }
    }
    if added.is_empty() {
        return Ok(Vec::new());
    }

    // A known account keeps its roles, even if it has none.
    let current = load_policy(&directory.join(POLICY))?;
    let mut new = Vec::new();
    for &account in &added {
        let is_named = current.bindings().any(|(_, binding)| binding.members.contains(&account.member()));
        if !is_named && !account.had_key(directory, &registry)? {
            new.push(account);
        }
    }

    let policy = extended_policy(directory, &new)?;
    let created: Result<Vec<_>, _> = added.iter().map(|account| account.create_key(token_uri, lifetime)).collect();
    let (files, keys): (Vec<_>, Vec<_>) = created?.into_iter().unzip();

    // In this order, an interrupted run leaves no key that the nodes accept without its file or its roles.
    directory.write_new(&files)?;
    if let Some(policy) = policy {
        directory.commit(POLICY, policy)?;
    }
    Registry::change(&keys_path, |registry| {
        // At the top, each new line ends in a comma and no other line changes, so a merge can keep the lines of both branches.
        registry.keys.splice(..0, keys);
        Ok(())
    })?;

    let mut report: Vec<_> = files.iter().map(|file| format!("Created the secret {}, {}.", file.name, file.purpose)).collect();
    report.extend(added.iter().map(|account| {
        if new.contains(account) {
            account.describe_grants()
        } else {
            format!("{} is a known account, so its roles in {POLICY} stay as they are.", account.member())
        }
    }));
    let earlier =
        registry.keys.iter().filter(|key| !key.has_expired() && added.iter().any(|account| account.email() == key.email));
    report.extend(earlier.map(|key| format!("The earlier key {} of {} stays valid until you revoke it.", key.id, key.email)));
    report.push(format!("Commit {KEYS} and {POLICY} to version control."));
    Ok(report)
}

fn load_policy(path: &Path) -> Result<ProjectPolicies, InitError> {
    ProjectPolicies::load(Some(path), &[]).map_err(|error| InitError::Policy(error.into()))
}

/// Appends the roles of new accounts.
fn extended_policy(directory: &Directory, accounts: &[&Account]) -> Result<Option<tempfile::NamedTempFile>, InitError> {
    let grants: String = accounts.iter().map(|account| account.grants()).collect();
    if grants.is_empty() {
        return Ok(None);
    }

    let text = directory.read(POLICY)?;
    let staged = directory.stage(POLICY, &format!("{}\n{grants}", text.trim_end_matches('\n')))?;
    load_policy(staged.path())?;
    Ok(Some(staged))
}
