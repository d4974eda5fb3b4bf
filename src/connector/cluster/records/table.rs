//! The names of all system records. A name that ends with a slash is the prefix of many records.
//!
//! Other releases read these records, so no name may change. `docs/contributing/storage-formats.md` has the layouts.
//!
//! The engines are below this table, and keep records of their own, which are not backed up: `upgrade-time` on the embedded
//! broker, and `durability-accepted` and `durability-first-hour` on PostgreSQL.

macro_rules! system_records {
    ($($(#[$doc:meta])+ $constant:ident = $name:literal, written_by: $writer:literal, backed_up: $is_backed_up:literal;)+) => {
        $(
            $(#[$doc])+
            #[doc = concat!("\nWritten by `", $writer, "`.")]
            pub const $constant: &str = $name;
        )+

        /// Each name, and whether a backup has its record.
        const TABLE: &[(&str, bool)] = &[$(($constant, $is_backed_up)),+];
    };
}

system_records! {
    /// The cluster secret, the marker of a restore that is in progress, or the seal of data that has moved.
    SECRET = "secret", written_by: "connector::secret", backed_up: true;
    /// The keys that sign the tokens of push requests.
    PUSH_KEYS = "push-keys", written_by: "sinks::push::keys", backed_up: true;
    /// With it, a start after a restore applies the changes that the preload file has had since the backup.
    PRELOAD_PROGRESS = "preload/progress", written_by: "app::preload::progress", backed_up: true;
    /// The ID of the move that filled the broker. With it, nodes with `MOVE_FROM` also serve a restored copy.
    MOVE = "move", written_by: "recovery::relocation", backed_up: true;
    /// A random value. It disappears only with the rest of the broker's data.
    PRELOAD_MARKER = "preload", written_by: "app::preload", backed_up: false;
    /// The secret of a node that has found another one in the broker.
    PREVIOUS_SECRET = "secret/previous", written_by: "connector::secret::keyring", backed_up: false;
    /// Names the store's data. An archive has the number in its summary, and a restore writes the record.
    DATA_ID = "data-id", written_by: "connector::data_id", backed_up: false;
    /// The `MOVE_FROM` of the move that filled the broker, for the nodes that cannot read the directory.
    MOVE_SOURCE = "move/source", written_by: "recovery::relocation", backed_up: false;
    /// Marks a topic whose log may hold messages for only some subscriptions. A restore writes its own markers.
    ADDRESSED_TOPICS = "addressed/", written_by: "connector::addressed", backed_up: false;
    /// Followed by a process's instance ID. The IDs of its key versions.
    ENCRYPTION_NODES = "encryption/nodes/", written_by: "connector::encryption::agreement", backed_up: false;
    /// The key versions that are in use, and the destroyed ones whose messages have left the backlogs.
    ENCRYPTION_VERSIONS = "encryption/versions", written_by: "connector::encryption::agreement", backed_up: false;
    /// The destroyed key versions and the last default key, which an older file of keys does not have.
    ENCRYPTION_HISTORY = "encryption/history", written_by: "connector::encryption::history", backed_up: true;
    /// The progress of an unfinished partial restore.
    RESTORES = "restores/", written_by: "connector::resources::checkpoints", backed_up: false;
    /// Followed by a subscription's incarnation. The latest fault of its export.
    EXPORT_STATUS = "export-status/", written_by: "connector::resources::export_status", backed_up: false;
    /// A node's heartbeat.
    PUSH_NODES = "push-nodes/", written_by: "connector::cluster::membership", backed_up: false;
    /// The heartbeat of a node that runs exports.
    EXPORT_NODES = "export-nodes/", written_by: "connector::cluster::membership", backed_up: false;
    /// The last time at which a node was serving, and the recent outages.
    PULSE = "pulse", written_by: "connector::cluster::pulse", backed_up: false;
    /// Shows that the only node has stopped cleanly.
    CLEAN_STOP = "clean-stop", written_by: "connector::cluster::stranding", backed_up: false;
    /// When each service account key was last used.
    KEY_USES = "key-uses", written_by: "connector::operations::key_ledger", backed_up: false;
    /// Followed by a process's instance ID. The body is its node ID.
    PEER_NODES = "peers/nodes/", written_by: "connector::peers", backed_up: false;
    /// Followed by a query ID, which begins with the time of the query.
    PEER_QUERIES = "peers/queries/", written_by: "connector::peers", backed_up: false;
    /// Followed by a query ID, a slash and an instance ID.
    PEER_REPLIES = "peers/replies/", written_by: "connector::peers", backed_up: false;
    /// A node's message counts. The number is the version of the records' layout.
    TRAFFIC = "traffic/1/", written_by: "connector::monitor::reports", backed_up: false;
    /// Exists once any node keeps a history.
    TRAFFIC_REQUEST = "traffic/requested", written_by: "connector::monitor::reports", backed_up: false;
    /// The certificate chains that a node has rejected.
    REJECTED_CHAINS = "rejected-chains/", written_by: "app::rejected_chains", backed_up: false;
    /// A single sign-on session, named by the digest of its cookie.
    CONSOLE_SESSIONS = "console-session/", written_by: "admin::auth::sessions", backed_up: false;
    /// A submitted form and its outcome.
    CONSOLE_FORMS = "console-form/", written_by: "admin::console::once", backed_up: false;
}

/// The records that a backup copies, in the order of the archive.
pub fn backed_up() -> impl Iterator<Item = &'static str> {
    TABLE.iter().filter_map(|&(name, is_backed_up)| is_backed_up.then_some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_record_belongs_to_two_rows() {
        for (name, _) in TABLE {
            let rows = TABLE.iter().filter(|(other, _)| other == name || other.ends_with('/') && name.starts_with(other));
            assert_eq!(rows.count(), 1, "{name}");
        }
    }

    /// A backup reads each record by its name, so it would find nothing under a prefix.
    #[test]
    fn only_single_records_are_backed_up() {
        assert_eq!(backed_up().find(|name| name.ends_with('/')), None);
    }
}
