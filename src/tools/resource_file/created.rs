//! The resources that a command has just created.
//!
//! At Google, a new resource takes a moment to exist for every method. Until then, a call that names it can fail with `NOT_FOUND`.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::caller::{BACKOFF, Failure};

/// How long after its creation a resource is waited for.
const PROPAGATION: Duration = Duration::from_secs(60);

/// The time of each creation at one endpoint, by the resource's name; cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Created(Arc<Mutex<HashMap<String, Instant>>>);

impl Created {
    pub fn add(&self, name: &str) {
        self.0.lock().insert(name.to_owned(), Instant::now());
    }

    pub fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }

    /// The resources of a collection that a list of it may still lack.
    pub fn recent_in(&self, collection: &str) -> Vec<String> {
        let created = self.0.lock();
        let recent = created.iter().filter(|(name, time)| name.starts_with(collection) && time.elapsed() < PROPAGATION);
        recent.map(|(name, _)| name.clone()).collect()
    }

    /// Repeats a call that refers to `names` while a new one of them is not found.
    pub async fn wait_for<T, F>(&self, names: &[&str], attempt: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut backoff = BACKOFF;
        loop {
            match attempt().await {
                Err(failure) if failure.is_not_found() && self.explains(&failure, names) => backoff.wait().await,
                result => return result,
            }
        }
    }

    /// An error that names another of the resources, such as a mistyped dead-letter topic, is reported at once.
    fn explains(&self, failure: &Failure, names: &[&str]) -> bool {
        let is_named = |name: &str| name.rsplit_once('/').is_some_and(|(_, id)| failure.message.contains(&format!("={id})")));
        let names_one = names.iter().any(|name| is_named(name));

        let created = self.0.lock();
        let mut suspects = names.iter().filter(|name| !names_one || is_named(name));
        suspects.any(|name| created.get(*name).is_some_and(|time| time.elapsed() < PROPAGATION))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: &str = "projects/shop/topics/orders";
    const MISSING: &str = "projects/shop/topics/dead";

    /// How long a call is repeated that always fails with this message.
    async fn waited(created: &Created, message: &str) -> Duration {
        let started = Instant::now();
        let attempt = || async { Err::<(), _>(Failure::of(&tonic::Status::not_found(message))) };
        assert!(created.wait_for(&[NEW, MISSING], attempt).await.is_err());
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_resource_is_waited_for_and_not_for_ever() {
        let created = Created::default();
        for message in ["Resource not found (resource=orders).", "Not found"] {
            assert_eq!(waited(&created, message).await, Duration::ZERO);

            created.add(NEW);
            assert_eq!(waited(&created, "Resource not found (resource=dead).").await, Duration::ZERO);
            assert!((PROPAGATION..2 * PROPAGATION).contains(&waited(&created, message).await));
        }

        created.add(NEW);
        created.remove(NEW);
        assert_eq!(waited(&created, "Not found").await, Duration::ZERO);
    }
}
