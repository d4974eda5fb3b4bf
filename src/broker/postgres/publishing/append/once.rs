//! Appends that leave out duplicates. The database reports any, and the append is repeated without them.

use std::time::Instant;

use super::{Stored, Written, call, drafts, placement};
use crate::broker::{
    Appended, EngineError,
    deduplication::Deduplicated,
    postgres::{
        database::connection::{Connection, Param, unsigned},
        node::{MatchedPublish, Node},
    },
};

/// The indexes of the messages that have an ID already.
fn duplicates(ids: &[Option<u64>]) -> Vec<u32> {
    (0..).zip(ids).filter(|(_, id)| id.is_some()).map(|(index, _)| index).collect()
}

/// Appends publishes of one topic with the same route and settings, and commits. They need not have keys.
pub async fn write(node: &Node, connection: &Connection, publishes: &[MatchedPublish]) -> Result<Written, EngineError> {
    let ((first, settings), matches) = publishes.first().ok_or(EngineError::Gone)?;
    let started = Instant::now();
    let [window_ms, limit] = settings.as_ref().map_or([0; 2], |keys| [keys.window_ms, keys.limit].map(u64::cast_signed));
    // For each message that is a duplicate, the ID of its first copy.
    let mut originals: Vec<Vec<Option<u64>>> =
        publishes.iter().map(|((append, _), _)| vec![None; append.messages.len()]).collect();
    let (row, stored) = loop {
        let mut rest = Vec::new();
        for (((append, _), matches), ids) in publishes.iter().zip(&originals) {
            let duplicates = duplicates(ids);
            rest.push((append.without(&duplicates), matches.without(&duplicates)));
        }
        let (mut open, mut columns) = (Vec::new(), <(Vec<i64>, Vec<i64>, Vec<i64>)>::default());
        for (((_, keys), _), ids) in publishes.iter().zip(&mut originals) {
            for (index, id) in ids.iter_mut().enumerate().filter(|(_, id)| id.is_none()) {
                let hash = keys.as_ref().and_then(|keys| *keys.hashes.get(index)?);
                columns.extend(hash.map(|hash| (open.len() as i64, (hash >> 64) as i64, hash as i64)));
                open.push(id);
            }
        }
        let key_params: [&dyn Param; 5] = [&columns.0, &columns.1, &columns.2, &window_ms, &limit];
        let (drafts, key_params) = (drafts(&rest), if columns.0.is_empty() { &[][..] } else { &key_params });
        let row = call(node, connection, first, matches, &drafts, key_params).await?;
        if row.try_get::<_, &str>("outcome")? != "duplicates" {
            let placement = placement(&row)?;
            connection.commit().await?;
            break (row, Some(Stored::new(node, first.topic.incarnation, placement, drafts, started)));
        }
        let (indexes, ids): (Vec<i64>, Vec<i64>) = (row.try_get("duplicates")?, row.try_get("original_ids")?);
        indexes.iter().zip(ids).for_each(|(index, id)| *open[*index as usize] = Some(id.cast_unsigned()));
        if indexes.len() == open.len() {
            connection.commit().await?;
            break (row, None);
        }
    };
    // The result of `append` has no such column.
    let (mut forgotten, publish_time_ms) = (unsigned(&row, "forgotten").unwrap_or_default(), unsigned(&row, "at_ms")?);
    let mut new_ids = stored.as_ref().map_or(0, |stored| stored.placement.first_id)..;
    let result = |ids: &Vec<Option<u64>>| Deduplicated {
        appended: Appended { message_ids: ids.iter().filter_map(|id| id.or_else(|| new_ids.next())).collect(), publish_time_ms },
        duplicates: duplicates(ids),
        forgotten: std::mem::take(&mut forgotten),
    };
    Ok((originals.iter().map(result).collect(), stored))
}
