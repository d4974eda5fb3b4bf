//! A secret that is read from its file each time it is needed, so that it can be rotated without a restart.

use std::sync::Arc;

use parking_lot::Mutex;

use super::reload_status::{self, FileKind, ReloadStatus};

type Load<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

pub(crate) struct Reloaded<T>(Arc<Shared<T>>);

struct Shared<T> {
    load: Load<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: T,
    /// The error of the latest attempt, which has been logged.
    error: Option<String>,
}

impl<T: Clone + Send + 'static> Reloaded<T> {
    /// The errors of `load` are logged and reported, so they must name the file and must not quote the secret.
    pub fn new(kind: FileKind, initial: T, load: impl Fn() -> Result<T, String> + Send + Sync + 'static) -> Self {
        let shared = Arc::new(Shared { load: Box::new(load), state: Mutex::new(State { value: initial, error: None }) });
        reload_status::register(kind, &shared);
        Self(shared)
    }

    /// Returns the last valid value: a file can be missing or incomplete while it is being replaced.
    pub fn current(&self) -> T {
        self.0.reload();
        self.0.state.lock().value.clone()
    }
}

impl<T> Shared<T> {
    fn reload(&self) {
        let loaded = (self.load)();

        let mut state = self.state.lock();
        match loaded {
            Ok(value) => *state = State { value, error: None },
            Err(error) if state.error.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot reload credentials; keeping the previous ones");
                state.error = Some(error);
            }
        }
    }
}

impl<T: Send> ReloadStatus for Shared<T> {
    /// Reads the file, because the next connection that needs it may be days away.
    fn error(&self) -> Option<String> {
        self.reload();
        self.state.lock().error.clone()
    }
}
