//! Moves the data of an embedded broker to another broker, so that at most one of the two can ever be served.
//!
//! | After the step                          | The source                 | The target       |
//! |-----------------------------------------|----------------------------|------------------|
//! | Claim the target, and copy              | Locked; usable on failure  | No node starts   |
//! | Record the move's ID in the target      | The same                   | The same         |
//! | [Seal] the source                       | No node starts             | The same         |
//! | Commit the target                       | The same                   | Served           |
//!
//! A run that ends before the seal starts over, because a node may have used the source since. After the seal, it only commits.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::{
    Error, Restored,
    archive::Reader,
    export,
    restore::{Source, copy},
    target::Target,
};
use crate::{
    broker::{Engine, EngineError, Kind},
    connector::{
        cluster::records::{self, ABSENT, MOVE, MOVE_SOURCE, SECRET},
        record,
        secret::{self, Seal},
    },
};

/// The record [`MOVE_SOURCE`].
#[derive(Serialize, Deserialize)]
struct Origin {
    /// That of the move. A later restore can bring the result of another one.
    id: u64,
    directory: String,
}

/// The move that has filled a broker.
pub(crate) struct FinishedMove {
    /// The source's seal has the same.
    pub id: u64,
    /// Its `MOVE_FROM`. An archive does not have that.
    pub directory: Option<String>,
}

pub(crate) async fn finished_move(broker: &dyn Engine) -> Result<Option<FinishedMove>, EngineError> {
    let Some(id) = read::<u64>(broker, MOVE).await? else { return Ok(None) };
    if broker.get(Kind::System, SECRET).await?.is_some_and(|marker| marker.body == secret::RESTORING) {
        return Ok(None);
    }

    let origin = read::<Origin>(broker, MOVE_SOURCE).await?.filter(|origin| origin.id == id);
    Ok(Some(FinishedMove { id, directory: origin.map(|origin| origin.directory) }))
}

/// How a move records its directory. The command and the node may have different working directories.
pub(crate) fn origin_of(directory: &Path) -> String {
    std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned()).to_string_lossy().into_owned()
}

/// The seal of the move that has taken a broker's data.
pub(crate) async fn sealed_by(source: &dyn Engine) -> Result<Option<Seal>, EngineError> {
    Ok(source.get(Kind::System, SECRET).await?.as_ref().and_then(Seal::read))
}

async fn read<T: DeserializeOwned>(broker: &dyn Engine, name: &str) -> Result<Option<T>, EngineError> {
    let found = broker.get(Kind::System, name).await?;
    found.as_ref().map(record::decode).transpose().map_err(|_| EngineError::Corrupt(format!("the record {name} cannot be read")))
}

/// Returns `None` if an earlier run has copied the data. With `force`, a source that has moved to another broker is copied too.
pub(crate) async fn relocate(
    source: Arc<dyn Engine>,
    directory: &Path,
    target: &dyn Engine,
    force: bool,
) -> Result<Option<Restored>, Error> {
    let seal = sealed_by(source.as_ref()).await?;
    if let Some(seal) = &seal {
        if finish(seal, target).await? {
            return Ok(None);
        }
        if !force {
            return Err(Error::Rejected(
                "this directory has already moved to another broker, and lacks all that has happened there since; check \
                 BROKER_URL, or if that broker is lost and has no backup, add --force"
                    .into(),
            ));
        }
    }

    let mut target = Target::claim(target).await?;
    if let Some(seal) = seal {
        replace(source.as_ref(), SECRET, seal.secret.map(Bytes::from)).await?;
    }

    let restored = copy_and_seal(&source, directory, &mut target).await?;
    target.commit().await?;
    Ok(Some(restored))
}

async fn copy_and_seal(source: &Arc<dyn Engine>, directory: &Path, target: &mut Target<'_>) -> Result<Restored, Error> {
    let bytes = SyncIoBridge::new(StreamReader::new(export(source.clone())));
    let archive = tokio::task::spawn_blocking(move || Reader::new(bytes)).await.map_err(std::io::Error::from)??;

    let restored = copy(Source::open(archive, target.broker.now_ms(), false).await?, target).await?;
    if restored.summary.corrupt > 0 {
        return Err(Error::Rejected(format!(
            "the directory has corrupt messages ({}), so it was not moved; run `landline repair` on it first",
            restored.summary.corrupt
        )));
    }

    let secret = target.secret.as_ref().map(|body| String::from_utf8_lossy(body).into_owned());
    let seal = Seal { id: rand::random(), claim: target.claim, secret };
    let origin = Origin { id: seal.id, directory: origin_of(directory) };
    replace(target.broker, MOVE_SOURCE, Some(record::encode(&origin)?)).await?;
    replace(target.broker, MOVE, Some(record::encode(&seal.id)?)).await?;
    target.check_claim().await?;
    replace(source.as_ref(), SECRET, Some(seal.body())).await?;
    Ok(restored)
}

/// Commits the target if the run that wrote the seal did not. Returns false if the target does not have that run's copy.
async fn finish(seal: &Seal, broker: &dyn Engine) -> Result<bool, Error> {
    if read::<u64>(broker, MOVE).await? != Some(seal.id) {
        return Ok(false);
    }

    match broker.get(Kind::System, SECRET).await? {
        Some(marker) if marker.version == seal.claim && marker.body == secret::RESTORING => {
            Target { broker, claim: seal.claim, secret: seal.secret.clone().map(Bytes::from) }.commit().await?;
        }
        // Another marker is that of a later restore.
        found => found.iter().try_for_each(secret::check_restored)?,
    }
    Ok(true)
}

async fn replace(broker: &dyn Engine, name: &str, body: Option<Bytes>) -> Result<(), EngineError> {
    let version = broker.get(Kind::System, name).await?.map_or(ABSENT, |found| found.version);
    broker.change(records::change(name, version, body)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::embedded::Embedded;

    const BODY: Bytes = Bytes::from_static(br#"{"format":1,"resource":"c2VjcmV0"}"#);

    /// A source and a target whose move has ended between the seal and the commit.
    async fn sealed() -> (Arc<dyn Engine>, Arc<dyn Engine>) {
        let (source, target): (Arc<dyn Engine>, Arc<dyn Engine>) = (Embedded::memory(), Embedded::memory());
        replace(source.as_ref(), SECRET, Some(BODY)).await.unwrap();
        copy_and_seal(&source, Path::new("data"), &mut Target::claim(target.as_ref()).await.unwrap()).await.unwrap();
        (source, target)
    }

    async fn is_servable(broker: &Arc<dyn Engine>) -> bool {
        broker.get(Kind::System, SECRET).await.unwrap().unwrap().body == BODY
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_move_that_ended_after_the_seal_is_committed_by_the_next_run() {
        let (source, target) = sealed().await;
        assert!(!is_servable(&source).await && !is_servable(&target).await);

        assert!(relocate(source.clone(), Path::new("data"), target.as_ref(), false).await.unwrap().is_none());
        assert!(!is_servable(&source).await && is_servable(&target).await);
    }

    #[test]
    fn the_origin_matches_its_fixture() {
        let origin = Origin { id: 7, directory: "/var/lib/landline/data".into() };
        let fixture = std::fs::read_to_string("tests/formats/move-source.json").unwrap();
        assert_eq!(record::encode(&origin).unwrap(), fixture.trim_end());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_move_does_not_commit_the_data_of_a_later_restore() {
        let (source, target) = sealed().await;
        let _restore = Target::claim(target.as_ref()).await.unwrap();

        assert!(relocate(source, Path::new("data"), target.as_ref(), false).await.is_err());
        assert!(!is_servable(&target).await);
    }
}
