//! May this caller do that? Answered from the project's policy in the configuration and the resource's own in the broker.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use super::{
    AuthConfig, Authenticator, Caller, Mode, ProjectPolicies, TokenError,
    policy::{ACT_AS, Grants},
    quotas::{Exceeded, Quotas},
};
use crate::{
    audit::Record,
    broker::Event,
    connector::{Connector, ConnectorError, CustomRoles, key_uses::KeyInUse},
    model::{
        NameError,
        access::{Binding, Permission, PermissionSet},
        names::is_project_id,
        quota::{Quota, SEE_HOLDERS},
    },
};

/// Resource policies remembered; beyond it all are forgotten and read again.
const MAX_REMEMBERED: usize = 100_000;
/// A remembered policy is read again after this long, in case an event of another node was lost. A revoked role must
/// stop working within 30 seconds.
const MAX_AGE: Duration = Duration::from_secs(25);
/// Different refusals that audit mode logs between two of these times; the others are counted.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
const AUDIT_LINES: usize = 100;

/// Why a call is not carried out.
#[derive(Debug)]
pub(crate) enum AccessError {
    /// It has no credentials, or they are no longer good.
    Unauthenticated(TokenError),
    /// The caller lacks a permission on a resource, which may not even exist.
    Denied(Permission, String),
    /// A resource whose project can't be told.
    Name(NameError),
    /// A limit of the project is reached.
    Exceeded(Exceeded),
    /// The resource's policy could not be read.
    Failed(ConnectorError),
}

/// A permission that a call needs on a resource, by its full name; `projects/{id}` for the project itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub permission: Permission,
    pub resource: String,
}

/// Decides; one per process, shared by all services.
pub struct Guard {
    mode: Mode,
    pub(super) authenticator: Arc<Authenticator>,
    projects: RwLock<Arc<ProjectPolicies>>,
    pub(crate) connector: Arc<Connector>,
    remembered: RwLock<Remembered>,
    /// What audit mode logged lately, and since when.
    audited: Mutex<(Option<Instant>, HashSet<String>)>,
    quotas: Quotas,
}

/// Policies of resources by full name. The generation counts what was forgotten, so that a read that began before a change
/// leaves nothing behind after it.
#[derive(Default)]
struct Remembered {
    grants: HashMap<String, (Arc<Grants>, Instant)>,
    generation: u64,
}

impl Guard {
    /// Must be called on a tokio runtime, where it follows the broker's events.
    pub(crate) fn new(
        config: &AuthConfig,
        authenticator: Arc<Authenticator>,
        projects: ProjectPolicies,
        connector: Arc<Connector>,
    ) -> Arc<Self> {
        let events = connector.engine().events();
        // Preloading has a guard without policies, which must not remove the roles.
        let roles = projects.custom_roles();
        if !roles.is_empty() {
            connector.resources.policies.set_custom_roles(CustomRoles::Defined(roles));
        }

        let quotas = Quotas::new(config.limits, connector.clone());
        quotas.set_overrides(&projects.quotas);

        let guard = Arc::new(Self {
            mode: config.mode(),
            authenticator,
            projects: RwLock::new(Arc::new(projects)),
            quotas,
            connector,
            remembered: RwLock::default(),
            audited: Mutex::default(),
        });
        if guard.mode != Mode::Off {
            crate::util::task::spawn(follow(Arc::downgrade(&guard), events));
        }
        guard
    }

    /// A guard that lets everything pass. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// When the machine's trusted certificates can't be read.
    pub fn off(connector: Arc<Connector>) -> Result<Arc<Self>, String> {
        let config = AuthConfig::default();
        let authenticator = Arc::new(Authenticator::new(&config, "")?);
        Ok(Self::new(&config, authenticator, ProjectPolicies::default(), connector))
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    pub(crate) fn policies(&self) -> Arc<ProjectPolicies> {
        self.projects.read().clone()
    }

    /// Takes over changed policies of projects.
    pub fn replace_projects(&self, projects: ProjectPolicies) {
        self.connector.resources.policies.set_custom_roles(CustomRoles::Defined(projects.custom_roles()));
        self.quotas.set_overrides(&projects.quotas);
        *self.projects.write() = Arc::new(projects);
        // Resource policies were compiled with the previous roles.
        self.forget_all();
    }

    /// The part of what a call needs that its project's policy does not give. `ask` is called with what the call needs.
    ///
    /// # Errors
    /// [`AccessError::Name`].
    pub(crate) fn unmet_needs(
        &self,
        caller: &Caller,
        ask: impl FnOnce(&mut dyn FnMut(Permission, &str)),
    ) -> Result<Vec<Need>, AccessError> {
        let projects = self.projects.read().clone();
        let mut missing = Vec::new();
        let mut wrong = None;
        ask(&mut |permission, resource| match project(resource) {
            Some(project) if projects.of(project, caller).contains(permission) => {}
            Some(_) => missing.push(Need { permission, resource: resource.to_owned() }),
            None => wrong = Some(NameError::new(resource)),
        });
        match wrong {
            Some(error) => Err(AccessError::Name(error)),
            None => Ok(missing),
        }
    }

    /// Looks for what is missing in the policies of the resources themselves.
    ///
    /// # Errors
    /// [`AccessError::Denied`], in audit mode only logged and counted; [`AccessError::Unauthenticated`]; [`AccessError::Failed`].
    pub(crate) async fn authorize(&self, caller: &Caller, missing: Vec<Need>) -> Result<(), AccessError> {
        if caller.is_anonymous() && self.mode == Mode::Enforce {
            return Err(AccessError::Unauthenticated(TokenError::Missing));
        }
        for need in missing {
            let held = self.grants(&need.resource).await.map_err(AccessError::Failed)?.of(caller);
            if held.contains(need.permission) {
                continue;
            }
            self.authenticator.count_denied();
            if self.mode == Mode::Enforce {
                self.record_denial(caller, need.permission.name(), &need.resource);
                return Err(AccessError::Denied(need.permission, need.resource));
            }
            self.audit(caller, need.permission.name(), &need.resource);
        }
        Ok(())
    }

    /// Whether the caller may have push requests authenticated as this service account. Audit mode logs a denial and allows it.
    pub(crate) fn allows_acting_as(&self, caller: &Caller, email: &str) -> bool {
        if self.mode == Mode::Off || self.projects.read().may_act_as(caller, email) {
            return true;
        }
        self.authenticator.count_denied();
        if self.mode == Mode::Audit {
            self.audit(caller, ACT_AS, &crate::model::text::clipped(email));
        } else {
            self.record_denial(caller, ACT_AS, &format!("projects/-/serviceAccounts/{email}"));
        }
        self.mode == Mode::Audit
    }

    /// Fails once the key that a long call began with is revoked or has expired.
    pub(crate) fn check_key(&self, caller: &Caller) -> Result<(), AccessError> {
        self.authenticator.check_key(caller).map_err(AccessError::Unauthenticated)
    }

    /// See [`Authenticator::use_key`].
    pub(crate) fn use_key(&self, caller: &Caller) -> Option<KeyInUse> {
        self.authenticator.use_key(caller)
    }

    /// Everything a caller may do with a resource.
    ///
    /// # Errors
    /// When its policy can't be read.
    pub(crate) async fn permissions(&self, caller: &Caller, resource: &str) -> Result<PermissionSet, ConnectorError> {
        let projects = self.projects.read().clone();
        let inherited = project(resource).map(|project| projects.of(project, caller)).unwrap_or_default();
        Ok(inherited.union(self.grants(resource).await?.of(caller)))
    }

    /// Adds to the error of a publish what fills a quota of the topic's project, or how to find that out.
    pub(crate) async fn explain_full(&self, caller: &Caller, error: String, quota: Quota, topic: &str) -> String {
        let may_list = async {
            self.mode != Mode::Enforce
                || self.held_under(caller, project(topic).unwrap_or_default(), &[]).contains(Permission::SubscriptionsList)
                || self.permissions(caller, topic).await.is_ok_and(|held| held.contains(Permission::TopicsGet))
        };

        match self.quotas.describe_largest(quota, topic) {
            Some(largest) if may_list.await => format!("{error} {largest} {SEE_HOLDERS}"),
            _ => format!("{error} {SEE_HOLDERS}"),
        }
    }

    /// What a caller could do with a resource of this project that had these bindings.
    pub(crate) fn held_under(&self, caller: &Caller, project: &str, bindings: &[Binding]) -> PermissionSet {
        let projects = self.projects.read();
        projects.of(project, caller).union(Grants::compile(bindings, &projects.roles).of(caller))
    }

    /// The resource's policy has been changed.
    pub fn forget(&self, resource: &str) {
        let mut remembered = self.remembered.write();
        remembered.generation += 1;
        remembered.grants.remove(resource);
    }

    fn forget_all(&self) {
        let mut remembered = self.remembered.write();
        remembered.generation += 1;
        remembered.grants.clear();
    }

    /// The policy of a resource; an empty one for a project, and for what does not exist.
    async fn grants(&self, resource: &str) -> Result<Arc<Grants>, ConnectorError> {
        if resource.split('/').count() != 4 {
            return Ok(Arc::default());
        }
        let generation = {
            let remembered = self.remembered.read();
            match remembered.grants.get(resource) {
                Some((grants, at)) if at.elapsed() < MAX_AGE => return Ok(grants.clone()),
                _ => remembered.generation,
            }
        };
        let grants = match self.connector.resources.policies.get(resource).await {
            Ok((policy, _)) => Arc::new(Grants::compile(&policy.bindings, &self.projects.read().roles)),
            Err(ConnectorError::NotFound(_) | ConnectorError::Name(_)) => Arc::default(),
            Err(error) => return Err(error),
        };
        let mut remembered = self.remembered.write();
        if remembered.generation == generation {
            if remembered.grants.len() >= MAX_REMEMBERED {
                remembered.grants.clear();
            }
            remembered.grants.insert(resource.to_owned(), (grants.clone(), Instant::now()));
        }
        Ok(grants)
    }

    /// Other modes have no verified caller to record. The subscription must exist, so that callers cannot invent readers.
    pub(crate) fn record_read(&self, caller: &Caller, method: &'static str, subscription: &str) {
        if self.mode == Mode::Enforce {
            let record = || Record::new(caller.actor(), method, subscription);
            self.authenticator.audit_log.read(&caller.members()[0], caller.key_id.as_deref(), subscription, record);
        }
    }

    pub(crate) fn record_denial(&self, caller: &Caller, permission: &'static str, resource: &str) {
        let record = Record::denial(caller.actor(), permission, resource);
        self.authenticator.audit_log.deny(&record);
    }

    fn audit(&self, caller: &Caller, permission: &str, resource: &str) {
        let text = format!("{caller} {permission} {resource}");
        let mut audited = self.audited.lock();
        if audited.0.is_none_or(|since| since.elapsed() > AUDIT_INTERVAL) {
            *audited = (Some(Instant::now()), HashSet::new());
        }
        if audited.1.len() < AUDIT_LINES && audited.1.insert(text) {
            tracing::warn!(%caller, permission, resource, "audit: enforce would deny this");
        }
    }
}

/// The project of a resource's full name.
pub(super) fn project(resource: &str) -> Option<&str> {
    let project = resource.strip_prefix("projects/")?.split('/').next()?;
    is_project_id(project).then_some(project)
}

/// Forgets the policies of what changed, until the broker or the guard is gone.
async fn follow(guard: Weak<Guard>, mut events: Receiver<Event>) {
    loop {
        let event = match events.recv().await {
            Ok(event) => event,
            Err(RecvError::Lagged(_)) => Event::Reset,
            Err(RecvError::Closed) => return,
        };
        let Some(guard) = guard.upgrade() else { return };
        match event {
            // A policy has the name of its resource, and goes with it.
            Event::RecordChanged { name, .. } => guard.forget(&name),
            Event::DeadLetters(_) => {}
            Event::Reset => guard.forget_all(),
        }
    }
}
