//! Hash slots of Redis Cluster.

use redis::Value;

use super::address::Endpoint;
use crate::broker::EngineError;

/// Slots of a cluster.
pub const SLOTS: u16 = 16384;

/// The slot of a key: of its hash tag, the part between the first `{` and the next `}`, if that is not empty.
pub fn slot_of(key: &str) -> u16 {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map(|(tag, _)| tag).filter(|t| !t.is_empty());
    crc16(tag.unwrap_or(key).as_bytes()) % SLOTS
}

/// CRC-16/XMODEM, as the cluster specification asks for.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0u16, |crc, byte| {
        (0..8).fold(crc ^ (u16::from(*byte) << 8), |crc, _| if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 })
    })
}

fn number(value: &Value) -> Option<u16> {
    if let Value::Int(n) = value { u16::try_from(*n).ok() } else { None }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => String::from_utf8(bytes.clone()).ok(),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}

#[derive(Debug)]
struct Shard {
    primary: Endpoint,
    /// Redis lists those that have replicated something and are not marked as failed.
    replicas: Vec<Endpoint>,
}

/// Which server has which slot.
#[derive(Debug, Default)]
pub struct SlotMap {
    shards: Vec<Shard>,
    /// For each slot, an index into `shards`.
    owners: Vec<usize>,
}

impl SlotMap {
    /// Parses the response to `CLUSTER SLOTS`.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`] if it is malformed or a slot has no server.
    pub fn parse(response: &Value, from: &Endpoint) -> Result<Self, EngineError> {
        let malformed = || EngineError::Unavailable(format!("{from}: malformed response to CLUSTER SLOTS"));
        let server = |entry: &Value| {
            let [host, port, ..] = entry.as_sequence()? else { return None };
            let host = text(host).filter(|host| !host.is_empty()).unwrap_or_else(|| from.host.clone());
            Some(Endpoint { host, port: number(port)? })
        };
        let mut map = Self { shards: Vec::new(), owners: vec![usize::MAX; usize::from(SLOTS)] };
        for range in response.as_sequence().ok_or_else(malformed)? {
            let Some([first, last, primary, replicas @ ..]) = range.as_sequence() else { return Err(malformed()) };
            let (first, last) = number(first).zip(number(last)).ok_or_else(malformed)?;
            let shard = map.shard(&server(primary).ok_or_else(malformed)?);
            map.shards[shard].replicas = replicas.iter().filter_map(server).collect();
            map.owners.get_mut(usize::from(first)..=usize::from(last)).ok_or_else(malformed)?.fill(shard);
        }
        if map.owners.contains(&usize::MAX) {
            return Err(EngineError::Unavailable(format!("{from}: some slots have no server")));
        }
        Ok(map)
    }

    fn shard(&mut self, primary: &Endpoint) -> usize {
        self.shards.iter().position(|shard| shard.primary == *primary).unwrap_or_else(|| {
            self.shards.push(Shard { primary: primary.clone(), replicas: Vec::new() });
            self.shards.len() - 1
        })
    }

    pub fn assign(&mut self, slot: u16, primary: &Endpoint) {
        let shard = self.shard(primary);
        if let Some(owner) = self.owners.get_mut(usize::from(slot)) {
            *owner = shard;
        }
    }

    pub fn owner(&self, slot: u16) -> Option<&Endpoint> {
        self.owners.get(usize::from(slot)).map(|shard| &self.shards[*shard].primary)
    }

    pub fn primaries(&self) -> Vec<Endpoint> {
        self.shards.iter().map(|shard| shard.primary.clone()).collect()
    }

    pub fn shard_count(&self) -> u32 {
        self.shards.len() as u32
    }

    /// Primaries and replicas.
    pub fn servers(&self) -> impl Iterator<Item = &Endpoint> {
        self.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas))
    }

    pub fn replicas_of(&self, primary: &Endpoint) -> u32 {
        self.shards.iter().find(|shard| shard.primary == *primary).map_or(0, |shard| shard.replicas.len() as u32)
    }

    /// The number of other replicas in the shard of a replica; `None` if the server is not one.
    pub fn siblings_of(&self, replica: &Endpoint) -> Option<u32> {
        self.shards.iter().find(|shard| shard.replicas.contains(replica)).map(|shard| shard.replicas.len() as u32 - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_follow_the_cluster_specification() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot_of("foo"), 12182);
        assert_eq!(slot_of("gcp.sub.{foo}:1:ls"), 12182);
        assert_eq!(slot_of("{}foo"), crc16(b"{}foo") % SLOTS);
    }
}
