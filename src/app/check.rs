//! Validation without side effects: the steps of start-up, run against a broker in memory.

use std::collections::BTreeSet;

use super::{
    Error, files, preload, sandbox, security,
    start::{self, Core},
};
use crate::{
    audit::AuditLog,
    auth::IssuerSpec,
    broker::{Kind, engine::pages::Pages},
    connector::{CustomRoles, encryption::KeyState, record, resources::topics::StoredTopic},
    settings::{BrokerAddress, Config},
    tls::Acceptor,
    util::task,
};

/// Reads every file that `serve` would, and reports the first error in the same words. Opens no port and no broker.
pub(crate) fn files(config: &Config) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)?;
    let checked = task::block_on(&runtime, async {
        config.broker.engine().check_url().map_err(Error::BrokerUrl)?;
        config.broker.check_choice().map_err(Error::BrokerUrl)?;
        let node = empty_node(config).await?;
        node.exports.check_dataset_files()?;
        config.auth.issuers.iter().try_for_each(IssuerSpec::check_key_file).map_err(Error::File)?;
        warn_of_references(preload::validate(config, &node.connector).await?);
        warn_of_missing_keys(&node).await?;
        // Last, with no await after it, so that the background tasks that it spawns never run.
        files::open(config, &AuditLog::default()).map(|parts| warn_of_chains(&parts))
    });
    runtime.shutdown_background();
    checked.map_err(|error| files::blame(config, error))
}

fn warn_of_chains(parts: &files::Parts) {
    for (setting, acceptor) in [("TLS_CERT_FILE", &parts.tls.api), ("ADMIN_TLS_CERT_FILE", &parts.tls.admin)] {
        if let Some(defect) = acceptor.as_ref().and_then(Acceptor::defect) {
            eprintln!("landline: warning: clients may reject {setting}: {defect}");
        }
    }
}

async fn warn_of_missing_keys(sandbox: &Core) -> Result<(), Error> {
    let mut topics = Pages::new(sandbox.broker.as_ref(), Kind::Topic, "projects/");
    while let Some(found) = topics.next_record().await? {
        let state = record::decode::<StoredTopic>(&found).map(|stored| sandbox.connector.encryption().state_of(&stored.key()));
        if let Ok(KeyState::Missing(key)) = state {
            let (topic, key) = (&found.name, key.escape_debug());
            eprintln!(
                "landline: warning: {topic}: publishes will fail, because ENCRYPTION_KEYS_FILE lacks {key} for its project"
            );
        }
    }
    Ok(())
}

/// Validates the policy and the preloaded resources, and reads no other file. Any export destination is accepted.
pub(crate) async fn resources(config: &Config) -> Result<(), Error> {
    let roles = CustomRoles::Defined(security::projects(&config.auth)?.custom_roles());
    preload::validate(config, &sandbox::connector(config.connector.clone(), roles).await?).await.map(warn_of_references)
}

fn warn_of_references(undefined: BTreeSet<String>) {
    for name in undefined {
        let name = name.escape_debug();
        eprintln!("landline: warning: PRELOAD_FILE refers to {name} but does not define it, so the broker must have it");
    }
}

async fn empty_node(config: &Config) -> Result<Core, Error> {
    let mut empty = Config { preload: Default::default(), ..config.clone() };
    empty.broker.address = BrokerAddress::Memory;
    empty.broker.move_from.clear();
    start::open(&empty, &start::Context::default()).await
}
