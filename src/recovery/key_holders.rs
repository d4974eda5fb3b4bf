//! Finds the stored messages that need a key version. It reads the broker as a backup does, so it misses nothing that a backup has.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::{
    Error,
    catalog::{Catalog, Group, KINDS},
};
use crate::{
    broker::{
        Engine, Kind,
        engine::{bulk::Holder, pages::Pages},
    },
    connector::{
        encryption::key_id_of,
        resources::undo::{self, RecordedChange},
    },
    model::encryption::KeyId,
};

/// Why messages are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HolderKind {
    Unacknowledged,
    /// A subscription or a topic keeps them for a seek.
    Retained,
    Snapshot,
    Undo,
    /// The backlog of a subscription in which the nodes keep audit records.
    AuditLog,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyHolder {
    pub kind: HolderKind,
    /// For an undo record, the resource that was changed.
    pub name: String,
    pub messages: u64,
}

/// Counts the version's messages by what holds them.
pub(crate) async fn key_holders(broker: &dyn Engine, id: KeyId) -> Result<Vec<KeyHolder>, Error> {
    let mut counts = BTreeMap::<_, u64>::new();
    scan(broker, &BTreeSet::from([id]), |_, kind, name| {
        *counts.entry((kind, name.to_owned())).or_default() += 1;
        true
    })
    .await?;

    Ok(counts.into_iter().map(|((kind, name), messages)| KeyHolder { kind, name, messages }).collect())
}

/// One of the versions that a stored message needs, and the resource that holds the message.
pub(crate) async fn first_key_holder(broker: &dyn Engine, ids: &BTreeSet<KeyId>) -> Result<Option<(KeyId, String)>, Error> {
    let mut first = None;
    scan(broker, ids, |id, _, name| {
        first = Some((id, name.to_owned()));
        false
    })
    .await?;

    Ok(first)
}

/// Calls `visit` for each holder of each message of these versions, until it returns false.
async fn scan(
    broker: &dyn Engine,
    ids: &BTreeSet<KeyId>,
    mut visit: impl FnMut(KeyId, HolderKind, &str) -> bool,
) -> Result<(), Error> {
    let (catalog, undo_names) = read_catalog(broker).await?;

    for group in catalog.in_export_order() {
        let names = names_in(group);
        let mut export = broker.bulk().export(group.scope.clone()).await?;
        while let Some(batch) = export.next().await? {
            let versions: Vec<_> =
                batch.messages.iter().map(|message| key_id_of(message.wire()).filter(|id| ids.contains(id))).collect();

            for (holder, members) in &batch.holders {
                let (kind, name) = match holder {
                    Holder::Topic => (HolderKind::Retained, None),
                    Holder::Unacked(queue) => (HolderKind::Unacknowledged, names.get(queue)),
                    Holder::Acked(queue) => (HolderKind::Retained, names.get(queue)),
                    Holder::Snapshot(snapshot) | Holder::SnapshotTail(snapshot) => match undo_names.get(snapshot) {
                        Some(name) => (HolderKind::Undo, Some(name)),
                        None => (HolderKind::Snapshot, names.get(snapshot)),
                    },
                };

                let name = name.map_or(group.name.as_str(), String::as_str);
                if !members.iter().filter_map(|index| *versions.get(index)?).all(|id| visit(id, kind, name)) {
                    return Ok(());
                }
            }
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// The catalog includes the snapshots of undo records. Also returns the resource of each of those, by the snapshot's incarnation.
async fn read_catalog(broker: &dyn Engine) -> Result<(Catalog, HashMap<u64, String>), Error> {
    let (mut catalog, mut undo_names) = (Catalog::default(), HashMap::new());
    for kind in KINDS {
        let mut records = Pages::new(broker, kind, "projects/");
        while let Some(record) = records.next_record().await? {
            catalog.add(kind, record)?;
        }
    }

    let mut records = Pages::new(broker, Kind::Snapshot, undo::PREFIX);
    while let Some(record) = records.next_record().await? {
        let change = RecordedChange::decode(&record)?;
        if change.backlog.is_some() && !change.has_ended() {
            undo_names.insert(change.id(), change.resource_name);
            catalog.add(Kind::Snapshot, record)?;
        }
    }
    Ok((catalog, undo_names))
}

/// The group's subscriptions and snapshots, by incarnation.
fn names_in(group: &Group) -> HashMap<u64, String> {
    let subscriptions = group.subscriptions.iter().map(|(subscription, record)| (subscription.incarnation, record.name.clone()));
    let snapshots = group.snapshots.iter().map(|(snapshot, record)| (snapshot.incarnation, record.name.clone()));
    subscriptions.chain(snapshots).collect()
}
