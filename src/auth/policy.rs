//! Who may do what: compiled policies, and those of projects, which are part of the configuration.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap, HashSet},
    path::{Path, PathBuf},
};

use config::{File, FileFormat};
use serde::{Deserialize, Deserializer};

use super::{
    Caller,
    quotas::overrides::{self, Overrides},
    roles::{MONITORING_VIEWER, Roles, SERVICE_ACCOUNT_USER},
};
use crate::{
    model::{
        access::{Binding, PermissionSet},
        names::is_project_id,
    },
    util::text_file::{
        self,
        yaml::{self, Node},
    },
};

/// Stands for every project.
const EVERY_PROJECT: &str = "*";
/// The permission to have push requests authenticated as a service account.
pub(crate) const ACT_AS: &str = "iam.serviceAccounts.actAs";

/// Why project policies can't be read.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {1}", path = .0.display())]
pub struct PolicyError(PathBuf, String);

/// The form in which members are compared. Addresses and domains ignore case, but only that of ASCII letters: Unicode's rules
/// would turn the Kelvin sign in another person's address into a `k`.
pub(super) fn canonical(member: &str) -> Cow<'_, str> {
    let Some((kind, name)) = member.split_once(':') else { return member.into() };
    let ignores_case = matches!(kind, "user" | "serviceAccount" | "domain") || kind == "group" && name.contains('@');
    if ignores_case && name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        format!("{kind}:{}", name.to_ascii_lowercase()).into()
    } else {
        member.into()
    }
}

/// The members of a policy and what each may do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants(HashMap<String, PermissionSet>);

impl Grants {
    /// Compiles bindings. Roles that are not defined grant nothing.
    pub(super) fn compile(bindings: &[Binding], roles: &Roles) -> Self {
        let mut grants = HashMap::new();
        for binding in bindings {
            let Some(permissions) = roles.permissions(&binding.role) else { continue };
            for member in &binding.members {
                let held: &mut PermissionSet = grants.entry(canonical(member).into_owned()).or_default();
                *held = held.union(permissions);
            }
        }
        Self(grants)
    }

    /// What a caller may do.
    pub fn of(&self, caller: &Caller) -> PermissionSet {
        if self.0.is_empty() {
            return PermissionSet::default();
        }
        let held = caller.members().iter().filter_map(|member| self.0.get(&*canonical(member)));
        held.fold(PermissionSet::default(), |all, held| all.union(*held))
    }
}

/// The policies of projects.
#[derive(Debug, Default)]
pub struct ProjectPolicies {
    every: Grants,
    projects: HashMap<String, Grants>,
    /// Members that hold [`ACT_AS`], by service account email, by project ID, or under `*`.
    account_users: HashMap<String, HashSet<String>>,
    pub(super) roles: Roles,
    pub(super) quotas: Overrides,
    /// The members of `AUTH_ADMINS`.
    pub(super) admins: HashSet<String>,
    /// The bindings of the file, each with the full name of its project or service account.
    pub(super) bindings: Vec<(String, Binding)>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map with projects")]
struct Written {
    // Required, so that an empty, half-written file does not revoke every role on reload.
    #[serde(deserialize_with = "section")]
    projects: HashMap<String, Vec<WrittenBinding>>,
    #[serde(default, deserialize_with = "section", rename = "serviceAccounts", alias = "service_accounts")]
    service_accounts: HashMap<String, Vec<WrittenBinding>>,
    #[serde(default, deserialize_with = "section")]
    roles: HashMap<String, Vec<String>>,
    #[serde(default, deserialize_with = "section")]
    quotas: HashMap<String, HashMap<String, serde_json::Value>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map with role and members")]
struct WrittenBinding {
    role: String,
    #[serde(deserialize_with = "null_as_empty")]
    members: Vec<String>,
}

/// YAML reads a list or a map whose last item was removed as null.
fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// The same for a map and for each of its values.
fn section<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<HashMap<String, T>, D::Error> {
    let entries: HashMap<String, Option<T>> = null_as_empty(deserializer)?;
    Ok(entries.into_iter().map(|(name, value)| (name, value.unwrap_or_default())).collect())
}

impl Written {
    fn bindings(&self) -> Vec<(String, Binding)> {
        let mut all = Vec::new();
        for (parent, section) in [("projects", &self.projects), ("projects/-/serviceAccounts", &self.service_accounts)] {
            for (name, bindings) in section {
                let bindings =
                    bindings.iter().map(|binding| Binding { role: binding.role.clone(), members: binding.members.clone() });
                all.extend(bindings.map(|binding| (format!("{parent}/{name}"), binding)));
            }
        }
        all
    }
}

/// The sections that are compiled while the file is checked.
#[derive(Default)]
struct Compiled {
    roles: Roles,
    quotas: Overrides,
}

impl ProjectPolicies {
    /// Reads the file of policies, if there is one. `admins` are members that may do everything in every project.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub fn load(file: Option<&Path>, admins: &[String]) -> Result<Self, PolicyError> {
        let (mut written, Compiled { roles, quotas }) = file.map(read).transpose()?.unwrap_or_default();
        let bindings = written.bindings();
        let admin = WrittenBinding { role: "roles/pubsub.admin".into(), members: admins.to_vec() };
        written.projects.entry(EVERY_PROJECT.into()).or_default().push(admin);

        let admins = admins.iter().map(|member| canonical(member).into_owned()).collect();
        let mut policies = Self { roles, quotas, admins, bindings, ..Self::default() };
        for (scope, bindings) in written.projects.iter().chain(&written.service_accounts) {
            let members = bindings
                .iter()
                .filter(|binding| policies.roles.grants_act_as(&binding.role))
                .flat_map(|binding| &binding.members);
            let scope = if scope.contains('@') { scope.to_ascii_lowercase() } else { scope.clone() };
            policies.account_users.entry(scope).or_default().extend(members.map(|member| canonical(member).into_owned()));
        }
        for (project, bindings) in written.projects {
            let bindings: Vec<_> = bindings.into_iter().map(|b| Binding { role: b.role, members: b.members }).collect();
            policies.projects.insert(project, Grants::compile(&bindings, &policies.roles));
        }
        policies.every = policies.projects.remove(EVERY_PROJECT).unwrap_or_default();
        Ok(policies)
    }

    /// Whether the caller is this service account or holds [`ACT_AS`] on it. As at Google, a grant on a project covers the
    /// accounts that belong to that project, wherever the subscription is.
    pub(super) fn may_act_as(&self, caller: &Caller, email: &str) -> bool {
        let domain = email.rsplit_once('@').map(|(_, domain)| domain);
        let project = domain.and_then(|domain| domain.strip_suffix(".iam.gserviceaccount.com"));
        let email = &*email.to_ascii_lowercase();
        let scopes = [domain.and(Some(email)), project, Some(EVERY_PROJECT)];
        // An address with an issuer's prefix is not that of an account.
        let is_account = !email.contains(':');
        caller.members().iter().any(|member| {
            let member = &*canonical(member);
            is_account && ["serviceAccount:", "user:"].iter().any(|kind| member.strip_prefix(kind) == Some(email))
                || scopes.iter().flatten().filter_map(|scope| self.account_users.get(*scope)).any(|users| users.contains(member))
        })
    }

    /// Whether the caller has [`MONITORING_VIEWER`] on the project.
    pub(crate) fn is_monitoring_viewer(&self, caller: &Caller, project: &str) -> bool {
        let covers = |resource: &str| resource.strip_prefix("projects/").is_some_and(|id| id == project || id == EVERY_PROJECT);
        let is_caller = |member: &String| caller.members().iter().any(|own| canonical(own) == canonical(member));

        self.bindings().any(|(resource, binding)| {
            binding.role == MONITORING_VIEWER && covers(resource) && binding.members.iter().any(is_caller)
        })
    }

    pub(crate) fn bindings(&self) -> impl Iterator<Item = (&str, &Binding)> {
        self.bindings.iter().map(|(resource, binding)| (resource.as_str(), binding))
    }

    /// The projects whose quotas differ in `other`, as `quotas.PROJECT`.
    pub(crate) fn changed_quotas(&self, other: &Self) -> Vec<String> {
        let projects: BTreeSet<_> = self.quotas.keys().chain(other.quotas.keys()).collect();
        let changed = projects.into_iter().filter(|project| self.quotas.get(*project) != other.quotas.get(*project));
        changed.map(|project| format!("quotas.{project}")).collect()
    }

    /// Whether the caller is in `AUTH_ADMINS`. No role implies that.
    pub(crate) fn is_admin(&self, caller: &Caller) -> bool {
        caller.members().iter().any(|member| self.admins.contains(&*canonical(member)))
    }

    /// The caller's permissions in every project, under `None`, and in each project that the policy file names.
    pub(crate) fn by_project(&self, caller: &Caller) -> impl Iterator<Item = (Option<&str>, PermissionSet)> {
        let every = self.every.of(caller);
        let named = self.projects.iter().map(move |(project, grants)| (Some(project.as_str()), grants.of(caller).union(every)));
        std::iter::once((None, every)).chain(named)
    }

    /// The names of the custom roles.
    pub(crate) fn custom_roles(&self) -> HashSet<String> {
        self.roles.custom_names()
    }

    /// What a caller may do in a project, and with everything in it.
    pub fn of(&self, project: &str, caller: &Caller) -> PermissionSet {
        let own = self.projects.get(project).map(|grants| grants.of(caller));
        self.every.of(caller).union(own.unwrap_or_default())
    }
}

/// An invalid entry of the policy file.
pub(super) struct Mistake {
    /// The keys and list indexes that lead to it.
    path: Vec<String>,
    /// The name that is wrong.
    name: String,
    rule: String,
}

impl Mistake {
    pub(super) fn new(path: &[&str], name: &str, rule: impl Into<String>) -> Self {
        Self { path: path.iter().map(ToString::to_string).collect(), name: name.to_owned(), rule: rule.into() }
    }

    fn describe(&self, line: Option<usize>) -> String {
        let line = line.map(|line| format!("line {line}: ")).unwrap_or_default();
        format!("{line}{:?} {}", self.name, self.rule)
    }
}

fn read(path: &Path) -> Result<(Written, Compiled), PolicyError> {
    let wrong = |text: String| PolicyError(path.to_owned(), text_file::brief(&text));
    let text = text_file::read_data(path).map_err(|e| wrong(e.to_string()))?;
    let extension = path.extension().and_then(|e| e.to_str()).unwrap_or_default().to_ascii_lowercase();
    match extension.as_str() {
        // Standard input has no extension, and JSON is valid YAML.
        "json" | "yaml" | "yml" | "" => parse_yaml(&text).map_err(wrong),
        "toml" => parse_toml(&text).map_err(wrong),
        _ => Err(wrong("the name must end in .yaml, .yml, .toml or .json".into())),
    }
}

fn parse_yaml(text: &str) -> Result<(Written, Compiled), String> {
    let placed = |(place, why): yaml::Error| format!("line {}: {why}", place.line);
    let root = Node::read(text).map_err(placed)?;
    let sections = root.entries().ok_or("the file is not a map with `projects`")?;
    if sections.iter().all(|(.., section)| section.is_null()) {
        let why = "the file has no entries, so it may be cut off; write `projects: {}` to grant no roles";
        return Err(placed((root.place, why.into())));
    }

    let written: Written = root.deserialize().map_err(placed)?;
    let compiled = check(&written).map_err(|mut mistake| {
        if mistake.path[0] == "serviceAccounts" && root.get("service_accounts").is_some() {
            mistake.path[0] = "service_accounts".into();
        }
        mistake.describe(Some(root.place_of(&mistake.path).line))
    })?;
    Ok((written, compiled))
}

fn parse_toml(text: &str) -> Result<(Written, Compiled), String> {
    text_file::check_small(text, "TOML")?;
    let values = config::Config::builder().add_source(File::from_str(text, FileFormat::Toml)).build();
    let values = values.map_err(|error| text_file::explain(text, &error.to_string()))?;
    let written: Written = values.try_deserialize().map_err(|error| error.to_string())?;
    // The TOML reader keeps no positions, so the line is known only if the name occurs once.
    let compiled = check(&written).map_err(|mistake| {
        let lines: Vec<_> = (1..).zip(text.lines()).filter(|(_, line)| line.contains(&mistake.name)).collect();
        mistake.describe(if let [(line, _)] = lines[..] { Some(line) } else { None })
    })?;
    Ok((written, compiled))
}

/// Rejects unknown roles and members: a misspelling would silently change who has access.
fn check(written: &Written) -> Result<Compiled, Mistake> {
    let roles = Roles::compile(&written.roles)?;
    for (project, bindings) in &written.projects {
        if project != EVERY_PROJECT && !is_project_id(project) {
            return Err(Mistake::new(&["projects", project], project, "is neither a project ID nor \"*\""));
        }
        check_bindings("projects", project, bindings, &roles)?;
    }
    for (email, bindings) in &written.service_accounts {
        if !email.contains('@') || email.contains([':', '*', ' ']) {
            return Err(Mistake::new(&["serviceAccounts", email], email, "is not an email address"));
        }
        check_bindings("serviceAccounts", email, bindings, &roles)?;
    }
    Ok(Compiled { roles, quotas: overrides::compile(&written.quotas)? })
}

fn check_bindings(section: &str, scope: &str, bindings: &[WrittenBinding], roles: &Roles) -> Result<(), Mistake> {
    let on_project = section == "projects";
    for (index, WrittenBinding { role, members }) in bindings.iter().enumerate() {
        let index = index.to_string();
        if !(roles.lists_act_as(role) || on_project && (role == MONITORING_VIEWER || roles.permissions(role).is_some())) {
            let others = if on_project {
                format!(
                    "{MONITORING_VIEWER}, roles/pubsub.admin, .editor, .viewer, .publisher, .subscriber or defined under `roles`"
                )
            } else {
                format!("a custom role with {ACT_AS}")
            };
            let rule = format!("is not a valid role for {scope}; it must be {SERVICE_ACCOUNT_USER}, or {others}");
            return Err(Mistake::new(&[section, scope, &index, "role"], role, rule));
        }
        if let Some(at) = members.iter().position(|member| !is_member(member)) {
            let rule = format!("is not a valid member; it must be {MEMBERS}");
            return Err(Mistake::new(&[section, scope, &index, "members", &at.to_string()], &members[at], rule));
        }
    }
    Ok(())
}

/// The members a caller can be, as a text that follows "must be".
pub const MEMBERS: &str =
    "serviceAccount:EMAIL, user:EMAIL, group:NAME, domain:NAME, principal://..., allAuthenticatedUsers or allUsers";

/// True for a member that a caller can be.
pub fn is_member(text: &str) -> bool {
    matches!(text, "allUsers" | "allAuthenticatedUsers")
        || ["serviceAccount:", "user:", "group:", "domain:", "principal://"]
            .iter()
            .any(|prefix| text.strip_prefix(prefix).is_some_and(|rest| !rest.is_empty()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::model::access::Permission;

    fn load(name: &str, text: &str, admins: &[&str]) -> Result<ProjectPolicies, PolicyError> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        ProjectPolicies::load(Some(&path), &admins.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    const YAML: &str = r#"
projects:
  Shop:
    - role: roles/pubsub.publisher
      members: ["serviceAccount:orders@shop.example"]
    - role: roles/pubsub.viewer
      members: ["serviceAccount:orders@shop.example", "group:dev"]
  "*":
    - role: roles/pubsub.subscriber
      members: [allAuthenticatedUsers]
"#;

    #[test]
    fn a_caller_holds_the_roles_of_its_members_in_that_project_and_in_every_one() {
        let json = r#"{"projects":{"Shop":[{"role":"roles/pubsub.publisher","members":["serviceAccount:orders@shop.example"]},
            {"role":"roles/pubsub.viewer","members":["serviceAccount:orders@shop.example"]}],
            "*":[{"role":"roles/pubsub.subscriber","members":["allAuthenticatedUsers"]}]}}"#;
        for policies in [load("p.yaml", YAML, &["user:root@example.com"]), load("p.json", json, &["user:root@example.com"])] {
            let policies = policies.unwrap();
            let orders = Caller::service_account("orders@shop.example", "k", 0);
            let held = policies.of("Shop", &orders);
            for permission in [Permission::TopicsPublish, Permission::TopicsGet, Permission::SubscriptionsConsume] {
                assert!(held.contains(permission));
            }
            assert!(!held.contains(Permission::TopicsCreate));
            assert!(!policies.of("shop", &orders).contains(Permission::TopicsPublish), "project ids are case-sensitive");
            assert!(policies.of("other", &orders).contains(Permission::SubscriptionsConsume));
            let root = Caller::subject("https://idp", "1", Some("root@example.com"), &[], 0);
            assert_eq!(policies.of("any", &root), PermissionSet::all());
            assert_eq!(policies.of("Shop", &Caller::anonymous()), PermissionSet::default());
        }
    }

    #[test]
    fn act_as_is_granted_per_account_per_project_or_everywhere() {
        let text = r#"
projects:
  shop:
    - {role: roles/pubsub.editor, members: ["serviceAccount:editor@x"]}
    - {role: roles/pubsub.admin, members: ["serviceAccount:owner@x"]}
    - {role: roles/iam.serviceAccountUser, members: ["serviceAccount:project@x"]}
  "*":
    - {role: roles/iam.serviceAccountUser, members: ["serviceAccount:global@x"]}
serviceAccounts:
  push@bank.iam.gserviceaccount.com:
    - {role: roles/iam.serviceAccountUser, members: ["serviceAccount:single@x"]}
"#;
        let policies = load("p.yaml", text, &["serviceAccount:root@x"]).unwrap();
        for (email, expected) in [
            ("push@shop.iam.gserviceaccount.com", "root global owner project"),
            ("push@bank.iam.gserviceaccount.com", "root global single"),
            ("editor@x", "root global editor"),
            ("shop", "root global"),
        ] {
            let mut names = vec!["root", "global", "owner", "project", "single", "editor"];
            names.retain(|name| policies.may_act_as(&Caller::service_account(&format!("{name}@x"), "k", 0), email));
            assert_eq!(names.join(" "), expected, "{email}");
        }
    }

    #[test]
    fn addresses_and_domains_ignore_ascii_case_and_other_names_do_not() {
        let caller = Caller::subject("https://idp", "Sub", Some("Kim@Shop.example"), &["Ops".into(), "Dev@x".into()], 0);
        for (member, matches) in [
            ("user:kim@SHOP.example", true),
            ("domain:shop.EXAMPLE", true),
            ("group:dev@X", true),
            ("group:Ops", true),
            ("group:ops", false),
            ("principal://idp/subject/sub", false),
            ("user:\u{212a}im@shop.example", false),
        ] {
            let text =
                format!("projects: {{}}\nserviceAccounts: {{Push@x: [{{role: {SERVICE_ACCOUNT_USER}, members: ['{member}']}}]}}");
            assert_eq!(load("p.yaml", &text, &[]).unwrap().may_act_as(&caller, "push@X"), matches, "{member}");

            let admins = ProjectPolicies::load(None, &[member.into()]).unwrap();
            assert_eq!(admins.of("shop", &caller) == PermissionSet::all(), matches, "{member}");
        }
    }

    #[test]
    fn a_caller_acts_as_its_own_address_unless_that_has_a_prefix() {
        for (own, account, expected) in [("Kim@x", "kim@X", true), ("b:kim@x", "kim@x", false), ("b:kim@x", "b:kim@x", false)] {
            let caller = Caller::subject("https://idp", "1", Some(own), &[], 0);
            assert_eq!(ProjectPolicies::default().may_act_as(&caller, account), expected, "{own} {account}");
        }
    }

    #[test]
    fn a_custom_role_grants_exactly_its_permissions() {
        let text = r#"
[roles]
"organizations/7/roles/push.Admin" = ["pubsub.subscriptions.update", "iam.serviceAccounts.actAs"]
"projects/shop/roles/lister" = ["pubsub.topics.list"]
[projects]
shop = [
  {role = "organizations/7/roles/push.Admin", members = ["serviceAccount:deploy@x"]},
  {role = "projects/shop/roles/lister", members = ["serviceAccount:list@x"]},
]
"#;
        let policies = load("p.toml", text, &[]).unwrap();
        for (email, permission, acts) in
            [("deploy@x", Permission::SubscriptionsUpdate, true), ("list@x", Permission::TopicsList, false)]
        {
            let caller = Caller::service_account(email, "k", 0);
            assert_eq!(policies.of("shop", &caller), PermissionSet::of(&[permission]));
            assert_eq!(policies.may_act_as(&caller, "push@shop.iam.gserviceaccount.com"), acts);
        }
    }

    #[test]
    fn an_emptied_list_or_map_counts_as_empty() {
        for text in [
            "projects:\n  shop:\n",
            "projects:\n  shop:\n    - role: roles/pubsub.viewer\n      members:\n",
            "projects: {}\nserviceAccounts:\nroles:\nquotas:\n",
            "projects:\nserviceAccounts:\n  a@b.c:\nroles:\n  projects/shop/roles/one:\nquotas:\n  shop:\n",
        ] {
            let policies = load("p.yaml", text, &[]).unwrap();
            assert!(policies.bindings().all(|(_, binding)| binding.members.is_empty()), "{text}");
        }
    }

    #[test]
    fn a_file_that_may_be_cut_off_stays_invalid() {
        for (text, expected) in [
            ("", "`projects: {}`"),
            ("projects:\n", "`projects: {}`"),
            ("projects:\nquotas:\n", "`projects: {}`"),
            ("projects:\n  shop:\n    - role: roles/pubsub.viewer\n", "missing field `members`"),
            ("projects: {}\nquotas:\n  shop:\n    topics:\n", "whole number"),
        ] {
            let error = load("p.yaml", text, &[]).unwrap_err().1;
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_quota_is_a_number_or_a_size() {
        for (name, text) in [
            ("p.yaml", "{projects: {}, quotas: {shop: {backlog_bytes: 1MB}}}"),
            ("p.yaml", "{projects: {}, quotas: {shop: {backlogBytes: 1e+06}}}"),
            ("p.toml", "[projects]\n[quotas.shop]\nbacklog_bytes = 1_000_000"),
        ] {
            assert_eq!(load(name, text, &[]).unwrap().quotas["shop"][&crate::model::quota::Quota::BacklogBytes], 1_000_000);
        }
    }

    #[test]
    fn errors_begin_with_their_line_and_json_can_have_a_trailing_comma() {
        let json = "{\"projects\": {\n\"shop\": [{\n\"role\": \"roles/pubsub.viewer\",\n\"members\": [\n\"user:a@b.c\",\n]},]},}";
        let toml = "[[projects.shop]]\nrole = 'roles/pubsub.viewer'\nmembers = ['ann']";
        assert!(load("p.json", json, &[]).is_ok());
        for (name, text, expected) in [
            ("p.json", json.replace("viewer", "veiwer"), "line 3: \"roles/pubsub.veiwer\" is not a valid role"),
            ("p.json", json.replace("members", "member"), "line 4: unknown field `member`"),
            ("p.json", json.replace("user:", ""), "line 5: \"a@b.c\" is not a valid member"),
            ("p.yaml", YAML.replace("[allAuthenticatedUsers]", "allUsers"), "line 10: invalid type: string"),
            ("p.yaml", format!("{YAML}roles:\n  projects/p/roles/one:\n    - nothing"), "line 13: \"nothing\" is neither"),
            ("p.toml", toml.into(), "line 3: \"ann\" is not a valid member"),
        ] {
            let error = load(name, &text, &[]).unwrap_err().1;
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn what_would_have_no_effect_is_refused_by_name() {
        for (text, named) in [
            ("projects: {shop: [{role: roles/pubsub.publihser, members: []}]}", "publihser"),
            ("projects: {shop: [{role: roles/pubsub.viewer, members: [orders@shop]}]}", "orders@shop"),
            ("projects: {a b: []}", "a b"),
            ("projects: {shop: [{role: roles/pubsub.viewer, members: [], condition: x}]}", "condition"),
            ("{projects: {}, quotas: {shop: {topcis: 1}}}", "is not a quota"),
            ("{projects: {}, quotas: {shop: {topics: -1}}}", "whole number"),
            ("{projects: {}, quotas: {shop: {topics: 1.5}}}", "whole number"),
            ("{projects: {}, quotas: {shop: {topics: 1kB}}}", "whole number"),
            ("{projects: {}, quotas: {shop: {backlog_bytes: 1, backlogBytes: 2}}}", "twice"),
            ("{projects: {}, quotas: {'*': {topics: 1}}}", "LIMIT_*"),
            ("project: {}", "project"),
            ("projects: {shop: [{role: projects/shop/roles/missing, members: []}]}", "roles/missing"),
            ("{projects: {}, roles: {roles/pubsub.viewer: []}}", "projects/PROJECT/roles/ID"),
            ("{projects: {}, roles: {projects/shop/roles/one: [pubsub.topics.pubilsh]}}", "pubilsh"),
            (
                "{projects: {}, roles: {projects/p/roles/one: []}, serviceAccounts: {a@b.c: [{role: projects/p/roles/one, members: []}]}}",
                "actAs",
            ),
            ("{projects: {}, serviceAccounts: {push: []}}", "push"),
            ("{projects: {}, serviceAccounts: {a@b.c: [{role: roles/pubsub.admin, members: []}]}}", "serviceAccountUser"),
        ] {
            let error = load("p.yaml", text, &[]).unwrap_err().to_string();
            assert!(error.contains(named) && error.contains("p.yaml"), "{error}");
        }
        assert!(load("p.txt", "", &[]).is_err());
    }
}
