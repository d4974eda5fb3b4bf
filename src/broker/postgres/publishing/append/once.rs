//! Appends that leave out duplicates. The database reports any, and the append is repeated without them.

use std::time::Instant;

use super::{Stored, Written, call, drafts};
use crate::broker::{
    Append, Appended, EngineError,
    postgres::{database::connection::Connection, node::Node, sql},
};

/// The indexes of the messages that have an ID already.
fn duplicates(ids: &[Option<u64>]) -> Vec<u32> {
    (0..).zip(ids).filter(|(_, id)| id.is_some()).map(|(index, _)| index).collect()
}

/// Appends publishes of one topic with the same route and settings, and commits. They need not have keys.
pub async fn write(node: &Node, connection: &Connection, publishes: &[Append]) -> Result<Written, EngineError> {
    let first = publishes.first().ok_or(EngineError::Gone)?;
    let started = Instant::now();
    // For each message that is a duplicate, the ID of its first copy.
    let mut originals: Vec<Vec<Option<u64>>> = publishes.iter().map(|publish| vec![None; publish.messages.len()]).collect();

    let (publish_time_ms, mut forgotten, stored) = loop {
        let mut rest = Vec::new();
        let mut open = Vec::new();
        let mut keys = Vec::new();
        for (publish, ids) in publishes.iter().zip(&mut originals) {
            let known = duplicates(ids);
            rest.push(publish.without(&known));
            for (index, id) in ids.iter_mut().enumerate().filter(|(_, id)| id.is_none()) {
                if let Some(hash) = publish.keys.as_ref().and_then(|keys| *keys.hashes.get(index)?) {
                    keys.push(sql::PublishKey { index: open.len() as u64, high: (hash >> 64) as u64, low: hash as u64 });
                }
                open.push(id);
            }
        }

        let drafts = drafts(&rest);
        let (appended, found) = call(node, connection, first, &drafts, keys).await?;
        found.duplicates.iter().zip(&found.original_ids).for_each(|(index, id)| *open[*index as usize] = Some(*id));
        match appended {
            sql::Appended::Stored(placement) => {
                connection.commit().await?;
                let stored = Stored::new(node, first.topic.incarnation, placement, drafts, started);
                break (placement.published_ms, found.forgotten, Some(stored));
            }
            sql::Appended::HasDuplicates { at_ms } if found.duplicates.len() == open.len() => {
                connection.commit().await?;
                break (at_ms, found.forgotten, None);
            }
            sql::Appended::HasDuplicates { .. } => {}
        }
    };

    let mut new_ids = stored.as_ref().map_or(0, |stored| stored.placement.first_id)..;
    let result = |ids: &Vec<Option<u64>>| Appended {
        message_ids: ids.iter().filter_map(|id| id.or_else(|| new_ids.next())).collect(),
        publish_time_ms,
        duplicates: duplicates(ids),
        forgotten: std::mem::take(&mut forgotten),
    };
    Ok(Written { results: originals.iter().map(result).collect(), stored })
}
