//! What the installation's responses mean for a change of the file.

use super::EncryptionKeysError as Error;
use crate::{
    connector::operations::destruction::{KeysOfNode, KeysOfNodes},
    model::{encryption::EncryptionKeys, text::count},
    recovery::key_holders::{HolderKind, KeyHolder},
};

/// Fails if a node encrypts with a version that the file does not have. A change to that file would be lost, or lose messages.
pub(super) fn require_latest(file: &EncryptionKeys, nodes: &KeysOfNodes) -> Result<(), Error> {
    let ids: Vec<_> = file.keys.values().flat_map(|key| &key.versions).map(|version| hex::encode(version.id)).collect();
    for node in &nodes.nodes {
        if let Some(unknown) = node.versions.iter().find(|current| !ids.contains(&current.id)) {
            let version = format!("version {} of {}, with the ID {}", unknown.version, unknown.key, unknown.id);
            return Err(Error::NotLatest(node.node.clone(), version));
        }
    }
    Ok(())
}

/// Fails unless every node has replied that it encrypts with a later version of the key.
pub(super) fn require_rotated(nodes: &KeysOfNodes, name: &str, number: u32) -> Result<(), Error> {
    if !nodes.unreachable_nodes.is_empty() {
        return Err(Error::Unreachable(nodes.unreachable_nodes.join(", ")));
    }
    if !nodes.is_complete {
        return Err(Error::NodeInTransition);
    }

    let is_rotated = |node: &&KeysOfNode| node.versions.iter().any(|current| current.key == name && current.version > number);
    let behind: Vec<_> = nodes.nodes.iter().filter(|node| !is_rotated(node)).map(|node| node.node.as_str()).collect();
    if behind.is_empty() { Ok(()) } else { Err(Error::NotRotated(number, behind.join(", "))) }
}

/// A line for each node.
pub(super) fn describe_nodes(nodes: &KeysOfNodes, name: &str) -> Vec<String> {
    let replied = nodes.nodes.iter().map(|node| match node.versions.iter().find(|current| current.key == name) {
        Some(current) => format!("Node {} encrypts with version {}.", node.node, current.version),
        None => format!("Node {} does not encrypt with this key.", node.node),
    });
    replied.chain(nodes.unreachable_nodes.iter().map(|node| format!("Node {node} did not reply."))).collect()
}

pub(super) fn describe_holders(holders: &[KeyHolder], number: u32) -> Vec<String> {
    if holders.is_empty() {
        return vec![format!("No message in the broker needs version {number}.")];
    }

    let describe = |KeyHolder { kind, name, messages }: &KeyHolder| match kind {
        HolderKind::Unacknowledged => format!("  {name}: {}", count(*messages, "unacknowledged message")),
        HolderKind::Retained => format!("  {name}: {}, retained for a seek", count(*messages, "message")),
        HolderKind::Snapshot => format!("  {name}: {}, in this snapshot", count(*messages, "message")),
        HolderKind::Undo => format!("  {name}: {}, kept for an undo", count(*messages, "message")),
        HolderKind::AuditLog => format!("  {name}: {}, to be encrypted again and kept", count(*messages, "audit record")),
    };
    [format!("These need version {number}:")].into_iter().chain(holders.iter().map(describe)).collect()
}

pub(super) fn total(holders: &[KeyHolder], kind: HolderKind) -> u64 {
    holders.iter().filter(|holder| holder.kind == kind).map(|holder| holder.messages).sum()
}
