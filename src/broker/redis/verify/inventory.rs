//! Lists the keys of all queues and topics.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use redis::cmd;

use crate::broker::{
    EngineError,
    redis::{calls::Values, executor::Executor, keys},
};

const KEYS_PER_SCAN: usize = 1000;

/// Some keys of one queue or topic.
#[derive(Default)]
pub struct KeySet {
    /// By ID, because there can be millions.
    pub payloads: HashSet<u64>,
    /// The same for the shared payloads and their holders.
    pub shared: HashSet<u64>,
    /// By suffix. The resource's own key has the empty suffix.
    pub others: HashSet<String>,
}

impl KeySet {
    pub fn insert(&mut self, suffix: &str) {
        let id = suffix.get(1..).and_then(|rest| rest.split_once(':')).map(|(kind, id)| (kind, u64::from_str_radix(id, 16)));
        match id {
            Some(("p", Ok(id))) => self.payloads.insert(id),
            Some(("ps" | "ph", Ok(id))) => self.shared.insert(id),
            _ => self.others.insert(suffix.to_owned()),
        };
    }

    pub fn count(&self) -> usize {
        self.payloads.len() + self.shared.len() + self.others.len()
    }

    /// A shared payload precedes its holders, and the resource's own key comes last, because the removal of the others depends on it.
    pub fn suffixes(&self) -> Vec<String> {
        let shared = self.shared.iter().flat_map(|id| [keys::shared_payload("", *id), keys::payload_holders("", *id)]);
        let private = self.payloads.iter().map(|id| keys::payload("", *id));

        let mut suffixes: Vec<_> = shared.chain(private).chain(self.others.iter().cloned()).collect();
        suffixes.sort_by_key(String::is_empty);
        suffixes
    }
}

/// Groups the keys by that of their queue or topic. It can miss those that are created or moved to another shard meanwhile.
pub async fn scan(executor: &Executor) -> Result<BTreeMap<String, KeySet>, EngineError> {
    let mut inventory = BTreeMap::<String, KeySet>::new();
    for server in executor.shards.masters() {
        let mut cursor = 0;
        loop {
            let mut scan = cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg("gcp.*").arg("COUNT").arg(KEYS_PER_SCAN);
            let (next, page): (u64, Vec<Bytes>) = Values::decode(executor.query_server(&server, &scan).await?)?;

            for (base, suffix) in page.iter().filter_map(|key| keys::split(std::str::from_utf8(key).ok()?)) {
                inventory.entry(base.to_owned()).or_default().insert(suffix);
            }

            cursor = next;
            if cursor == 0 {
                break;
            }
        }
    }
    Ok(inventory)
}
