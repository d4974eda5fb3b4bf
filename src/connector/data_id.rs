//! A random number that names a broker's data, so that `backup --keep` can tell its archives from those of data that was lost.
//!
//! A restore carries the number over. Unlike the cluster secret, it is not written back into a broker that has lost its data.

use std::sync::Arc;

use super::{
    ConnectorError,
    cluster::records::{self, ABSENT, DATA_ID},
    record,
    supervisor::Supervisor,
};
use crate::broker::{Engine, Kind};

pub(crate) async fn read(broker: &dyn Engine) -> Result<Option<u64>, ConnectorError> {
    broker.get(Kind::System, DATA_ID).await?.as_ref().map(record::decode).transpose()
}

/// Replaces the ID with that of an archive, or with a new one if the archive has none.
pub(crate) async fn restore(broker: &dyn Engine, id: Option<u64>) -> Result<(), ConnectorError> {
    let version = broker.get(Kind::System, DATA_ID).await?.map_or(ABSENT, |found| found.version);
    records::write(broker, DATA_ID, version, record::encode(&id.unwrap_or_else(rand::random))?).await?;
    Ok(())
}

async fn create_if_absent(broker: &dyn Engine) -> Result<(), ConnectorError> {
    if broker.get(Kind::System, DATA_ID).await?.is_some() {
        return Ok(());
    }

    Ok(records::create_if_absent(broker, DATA_ID, record::encode(&rand::random::<u64>())?).await?)
}

/// Gives the data an ID, and a new one whenever the broker has lost its data.
pub(crate) async fn maintain(broker: Arc<dyn Engine>, supervisor: &Supervisor) {
    // The loop below repeats it, so a full broker does not keep the node from starting.
    let _ = create_if_absent(broker.as_ref()).await;

    supervisor.follow_records(DATA_ID, move || {
        let broker = broker.clone();
        async move { create_if_absent(broker.as_ref()).await }
    });
}
