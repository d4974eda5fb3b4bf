//! Rejects a new or changed function that passes an unsupported locale or option. A restore and an undo do not come here.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{
    broker::{Engine, Kind},
    connector::ConnectorError,
    model::{
        MessageTransform,
        names::{Collection, Name},
    },
    rules::transform::UnsupportedCall,
};

/// Checks the locales and options in the code of transforms.
pub(crate) struct Locales {
    broker: Arc<dyn Engine>,
    treats_functions_as_stored: AtomicBool,
}

impl Locales {
    pub(super) fn new(broker: Arc<dyn Engine>) -> Self {
        Self { broker, treats_functions_as_stored: AtomicBool::new(false) }
    }

    /// For a sandbox, which cannot know what the real server has stored.
    pub(crate) fn treat_functions_as_stored(&self) {
        self.treats_functions_as_stored.store(true, Relaxed);
    }

    /// Includes disabled transforms, so that enabling stored code never fails for this reason.
    pub(super) fn check(&self, stored: &[MessageTransform], next: &[MessageTransform]) -> Result<(), ConnectorError> {
        if self.treats_functions_as_stored.load(Relaxed) {
            return Ok(());
        }

        for (index, transform) in next.iter().enumerate() {
            if !stored.iter().any(|known| known.same_code(transform))
                && let Some(call) = UnsupportedCall::find(&transform.code)
            {
                let field = format!("message_transforms[{index}].javascript_udf.code");
                return Err(ConnectorError::UnusableFunction { field, reason: call.rejection() });
            }
        }
        Ok(())
    }

    /// Applications create their resources at every start and expect `ALREADY_EXISTS`, so an existing resource passes.
    pub(super) async fn check_new<K: Collection>(
        &self,
        kind: Kind,
        name: &Name<K>,
        next: &[MessageTransform],
    ) -> Result<(), ConnectorError> {
        let Err(rejection) = self.check(&[], next) else { return Ok(()) };
        Err(if self.broker.get(kind, name.as_str()).await?.is_some() { ConnectorError::exists(name) } else { rejection })
    }
}
