//! Limits of each project: what it may ask for in a second, and how much it may keep.

pub(crate) mod overrides;

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use bytesize::ByteSize;
use parking_lot::{Mutex, RwLock};

use self::overrides::{Overrides, ProjectLimits};
use crate::{
    broker::{EngineError, Kind},
    connector::{
        Connector, ConnectorError,
        monitor::{backlogs::BacklogQuota, quota::ByteLimits, storage::StorageQuota},
        observer::storage::Pressure,
    },
    model::quota::{Quota, is_large_part},
};

/// Projects whose use is counted; beyond it all begin anew, which lets each have one second's worth once more.
const MAX_PROJECTS: usize = 10_000;

/// A limit that is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exceeded {
    pub quota: Quota,
    pub source: LimitSource,
    pub value: u64,
    pub project: String,
}

/// What sets a project's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitSource {
    Setting,
    PolicyFile,
}

impl Exceeded {
    pub(crate) fn message(&self) -> String {
        let limit = match self.source {
            LimitSource::Setting => self.quota.setting().to_owned(),
            LimitSource::PolicyFile => self.quota.place_in_policy(),
        };
        format!("Quota exceeded: project {} has reached {limit}, which is {}.", self.project, self.value)
    }
}

/// What a call asks for, beside the call itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost<'a> {
    Call,
    /// Bytes of a Publish request.
    Publish(usize),
    /// The full name of a topic that is to be made.
    Topic(&'a str),
    /// The same of a subscription; empty when the server chooses it.
    Subscription(&'a str),
}

/// Counts what projects use.
pub struct Quotas {
    defaults: ProjectLimits,
    /// The projects with limits of their own.
    overridden: RwLock<HashMap<String, ProjectLimits>>,
    /// The limits that the policy file sets.
    in_policy: RwLock<HashSet<(String, Quota)>>,
    is_on: AtomicBool,
    connector: Arc<Connector>,
    used: Mutex<HashMap<String, Used>>,
    backlog: Arc<BacklogQuota>,
    storage: Arc<StorageQuota>,
}

struct Used {
    requests: Bucket,
    bytes: Bucket,
    /// Held from counting resources to the end of the creation of one more.
    creating: Arc<tokio::sync::Mutex<()>>,
}

/// A second's worth, filled steadily. One large request may overdraw it and is paid off before the next.
struct Bucket {
    left: f64,
    at: Instant,
}

impl Bucket {
    fn full(rate: u64, now: Instant) -> Self {
        Self { left: rate as f64, at: now }
    }

    fn take(&mut self, rate: u64, amount: f64, now: Instant) -> bool {
        let grown = now.saturating_duration_since(self.at).as_secs_f64() * rate as f64;
        self.left = (self.left + grown).min(rate as f64);
        self.at = now;
        // A whole request, or any byte, must be there.
        let enough = self.left >= amount.min(1.0);
        if enough {
            self.left -= amount;
        }
        enough
    }
}

/// Keeps other creations of the same project out until it is dropped.
pub type Creating = Option<tokio::sync::OwnedMutexGuard<()>>;

impl Quotas {
    pub(super) fn new(defaults: ProjectLimits, connector: Arc<Connector>) -> Self {
        let quotas = Self {
            defaults,
            overridden: RwLock::default(),
            in_policy: RwLock::default(),
            is_on: AtomicBool::new(false),
            used: Mutex::default(),
            backlog: BacklogQuota::new(&connector.monitor, &connector.supervisor),
            storage: StorageQuota::new(&connector.monitor, &connector.supervisor),
            connector,
        };
        quotas.set_overrides(&Overrides::new());
        quotas
    }

    /// Applies the quotas of the policy file.
    pub(super) fn set_overrides(&self, overrides: &Overrides) {
        let overridden: HashMap<_, _> =
            overrides.iter().map(|(project, own)| (project.clone(), self.defaults.overridden(own))).collect();
        let limits_of = |quota| ByteLimits {
            default: self.defaults.of(quota),
            overrides: overridden.iter().map(|(project, limits)| (project.clone(), limits.of(quota))).collect(),
        };
        self.backlog.set_limits(&self.connector.supervisor, limits_of(Quota::BacklogBytes));
        self.storage.set_limits(&self.connector.supervisor, limits_of(Quota::StoredBytes));

        let is_on = overridden.values().chain([&self.defaults]).any(|limits| *limits != ProjectLimits::default());
        self.is_on.store(is_on, Relaxed);
        *self.overridden.write() = overridden;
        *self.in_policy.write() =
            overrides.iter().flat_map(|(project, own)| own.keys().map(|quota| (project.clone(), *quota))).collect();
    }

    /// The effective limits of a project.
    pub(crate) fn limits(&self, project: &str) -> ProjectLimits {
        *self.overridden.read().get(project).unwrap_or(&self.defaults)
    }

    /// The projects with limits of their own.
    pub(crate) fn overridden_projects(&self) -> Vec<String> {
        self.overridden.read().keys().cloned().collect()
    }

    /// Resolves once publishes no longer wait for the first reading of the backlogs.
    pub(crate) async fn ready(&self) {
        self.backlog.ready().await;
        self.storage.ready().await;
    }

    /// True when there is something to count.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    fn used<T>(&self, project: &str, now: Instant, act: impl FnOnce(&mut Used) -> T) -> T {
        let mut used = self.used.lock();
        if used.len() >= MAX_PROJECTS && !used.contains_key(project) {
            used.clear();
        }
        if let Some(known) = used.get_mut(project) {
            return act(known);
        }
        act(used.entry(project.to_owned()).or_insert(Used {
            // A bucket is capped at the current rate whenever it is used.
            requests: Bucket::full(u64::MAX, now),
            bytes: Bucket::full(u64::MAX, now),
            creating: Arc::default(),
        }))
    }

    /// Names the limit by the place that sets it: the policy file or the setting.
    fn reached(&self, quota: Quota, value: u64, project: &str) -> Exceeded {
        let is_in_policy = self.in_policy.read().contains(&(project.to_owned(), quota));
        let source = if is_in_policy { LimitSource::PolicyFile } else { LimitSource::Setting };
        Exceeded { quota, source, value, project: project.to_owned() }
    }

    fn exceeded(&self, quota: Quota, value: u64, project: &str) -> QuotaError {
        self.connector.observer.quotas.count_refusal(project, quota, value);
        QuotaError::Exceeded(self.reached(quota, value, project))
    }

    fn charge_rate(&self, project: &str, quota: Quota, rate: u64, amount: u64) -> Result<(), QuotaError> {
        if self.try_charge_rate(project, quota, rate, amount) { Ok(()) } else { Err(self.exceeded(quota, rate, project)) }
    }

    /// Counts a request if the project's request rate allows it. Otherwise returns false, and counts no refusal.
    pub(crate) fn try_charge_request(&self, project: &str) -> bool {
        !self.is_on()
            || self.try_charge_rate(project, Quota::RequestsPerSecond, self.limits(project).of(Quota::RequestsPerSecond), 1)
    }

    fn try_charge_rate(&self, project: &str, quota: Quota, rate: u64, amount: u64) -> bool {
        if rate == 0 {
            return true;
        }

        let now = Instant::now();
        let is_admitted = self.used(project, now, |used| {
            let bucket = if quota == Quota::RequestsPerSecond { &mut used.requests } else { &mut used.bytes };
            bucket.take(rate, amount as f64, now)
        });
        if is_admitted {
            self.connector.observer.quotas.count_use(project, quota, amount, now);
        }
        is_admitted
    }

    /// Counts a call in. Hold what it answers until the call is done.
    ///
    /// # Errors
    /// The limit that is reached, or that the broker could not tell.
    pub(crate) async fn admit(&self, project: &str, cost: Cost<'_>) -> Result<Creating, QuotaError> {
        let limits = self.limits(project);
        self.charge_rate(project, Quota::RequestsPerSecond, limits.of(Quota::RequestsPerSecond), 1)?;

        match cost {
            Cost::Call => Ok(None),
            Cost::Publish(size) => {
                self.charge_rate(project, Quota::PublishBytesPerSecond, limits.of(Quota::PublishBytesPerSecond), size as u64)?;
                if limits.of(Quota::BacklogBytes) > 0 && !self.backlog.admit(project, size as u64).await {
                    return Err(self.exceeded(Quota::BacklogBytes, limits.of(Quota::BacklogBytes), project));
                }
                Ok(None)
            }
            Cost::Topic(name) => self.create(project, Kind::Topic, Quota::Topics, name).await,
            Cost::Subscription(name) => self.create(project, Kind::Subscription, Quota::Subscriptions, name).await,
        }
    }

    /// Counts a refusal if a publish to the topic would add to a project that is at its limit for stored bytes. `exempt` is the
    /// project that the messages leave, if any.
    pub(crate) fn check_storage(&self, topic: &str, exempt: Option<&str>) -> Result<(), Pressure> {
        let observer = &self.connector.observer;
        let Some(full) = observer.storage.full_project(topic, |project| Some(project) != exempt) else { return Ok(()) };

        observer.quotas.count_refusal(&full.project, Quota::StoredBytes, full.limit);
        Err(full)
    }

    /// Explains why a publish to a topic of `project` is rejected.
    pub(crate) fn describe_full(&self, full: &Pressure, project: &str) -> String {
        let reached = self.reached(Quota::StoredBytes, full.limit, &full.project).message();
        let holder = &full.holder;

        match holder.split('/').nth(2) {
            _ if full.project == project => reached,
            Some("subscriptions") => format!("{reached} To publish again, detach its subscription {holder}."),
            _ => format!("{reached} To publish again, delete its snapshot {holder}."),
        }
    }

    /// A sentence about the topic's largest subscription in its own project, if that is a large part of a quota's usage. It comes
    /// from figures that are already there.
    pub(crate) fn describe_largest(&self, quota: Quota, topic: &str) -> Option<String> {
        let project = topic.split('/').nth(1)?;
        let (name, bytes) = match quota {
            Quota::BacklogBytes => self.backlog.largest_of(project, topic).map(|(name, bytes)| (name.to_string(), bytes))?,
            Quota::StoredBytes => {
                let full = self.connector.observer.storage.full_project(topic, |other| other == project)?;
                is_large_part(full.holder_bytes, full.usage).then_some((full.holder, full.holder_bytes))?
            }
            _ => return None,
        };
        Some(format!("The topic's largest subscription is {name}, with {}.", ByteSize(bytes)))
    }

    /// Rejects a subscription or a snapshot on another project's topic if `project` is at its limit for stored bytes, because that
    /// would block the topic at once. `created` is the resource, if it is new.
    pub(super) async fn check_attach(&self, project: &str, created: Option<(Kind, &str)>) -> Result<(), QuotaError> {
        let limit = self.limits(project).of(Quota::StoredBytes);
        let is_full = self.connector.observer.storage.figures().usage.get(project).is_some_and(|usage| *usage >= limit);
        if limit == 0 || !is_full {
            return Ok(());
        }

        // Consumers that create their subscription if it is missing must be able to start.
        if let Some((kind, name)) = created
            && self.connector.engine().get(kind, name).await.map_err(|error| QuotaError::Failed(error.into()))?.is_some()
        {
            return Ok(());
        }
        Err(self.exceeded(Quota::StoredBytes, limit, project))
    }

    /// Whether `new` more topics or subscriptions would exceed the project's quota for them.
    pub(crate) async fn would_exceed(&self, project: &str, kind: Kind, quota: Quota, new: u64) -> Result<bool, EngineError> {
        let limit = self.limits(project).of(quota);
        if limit == 0 || new > limit {
            return Ok(limit > 0);
        }

        let prefix = format!("projects/{project}/{}/", quota.name());
        let too_many = usize::try_from(limit - new).unwrap_or(usize::MAX).saturating_add(1);
        self.connector.engine().holds_at_least(kind, &prefix, too_many).await
    }

    async fn create(&self, project: &str, kind: Kind, quota: Quota, resource: &str) -> Result<Creating, QuotaError> {
        let limit = self.limits(project).of(quota);
        if limit == 0 {
            return Ok(None);
        }
        let failed = |e: EngineError| QuotaError::Failed(e.into());
        let creating = self.used(project, Instant::now(), |used| used.creating.clone()).lock_owned().await;
        let broker = self.connector.engine();
        let is_full = self.would_exceed(project, kind, quota, 1).await.map_err(failed)?;
        // What exists is not made once more, and whoever tries is told so.
        if !is_full || broker.get(kind, resource).await.map_err(failed)?.is_some() {
            Ok(Some(creating))
        } else {
            Err(self.exceeded(quota, limit, project))
        }
    }
}

impl Drop for Quotas {
    fn drop(&mut self) {
        self.backlog.stop.cancel();
        self.storage.stop.cancel();
    }
}

/// Why a call is not counted in.
#[derive(Debug)]
pub(crate) enum QuotaError {
    Exceeded(Exceeded),
    Failed(ConnectorError),
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_bucket_gives_its_rate_and_may_be_overdrawn_once() {
        let start = Instant::now();
        let at = |seconds: f64| start + Duration::from_secs_f64(seconds);
        let mut bucket = Bucket::full(10, start);
        assert_eq!((0..20).filter(|_| bucket.take(10, 1.0, start)).count(), 10);
        assert_eq!((0..20).filter(|_| bucket.take(10, 1.0, at(0.5))).count(), 5);
        assert_eq!((0..20).filter(|_| bucket.take(10, 1.0, at(100.0))).count(), 10);
        let mut bucket = Bucket::full(10, start);
        assert!(bucket.take(10, 30.0, start));
        assert!(!bucket.take(10, 1.0, at(1.9)));
        assert!(bucket.take(10, 1.0, at(2.2)));
    }
}
