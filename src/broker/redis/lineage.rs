//! Tells a primary's successor from a former primary, when a single address can lead to either.

use super::info;

/// A former primary that restarts is a primary again until a Sentinel demotes it, which takes 10 to 20 seconds.
const SETTLED_SECONDS: u64 = 60;

/// Where a server's data comes from, according to `INFO`.
#[derive(Debug, Clone)]
pub struct Lineage {
    /// The replication ID.
    id: String,
    /// After a promotion, the ID of the primary that the server replicated.
    former_id: String,
    uptime_seconds: u64,
}

impl Lineage {
    pub fn parse(info: &str) -> Self {
        let field = |name| info::field(info, name).unwrap_or_default();
        Self {
            id: field("master_replid").to_owned(),
            former_id: field("master_replid2").to_owned(),
            uptime_seconds: info::number(info, "uptime_in_seconds").unwrap_or(0),
        }
    }

    /// Whether a node should leave the primary `current` for this one.
    pub fn replaces(&self, current: &Self) -> bool {
        self.former_id == current.id || (self.uptime_seconds >= SETTLED_SECONDS && self.id != current.former_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: &str, former_id: &str, uptime: u64) -> Lineage {
        Lineage::parse(&format!("uptime_in_seconds:{uptime}\r\nmaster_replid:{id}\r\nmaster_replid2:{former_id}\r\n"))
    }

    #[test]
    fn a_successor_replaces_a_primary_and_a_former_primary_does_not() {
        let current = server("b", "a", 1000);
        assert!(server("c", "b", 1).replaces(&current), "promoted");
        assert!(server("c", "0", 60).replaces(&current), "unrelated and settled");

        assert!(!server("a", "0", 1000).replaces(&current), "deposed and still running");
        assert!(!server("c", "0", 11).replaces(&current), "restarted from its append-only file");
        assert!(!server("c", "a", 11).replaces(&current), "restarted from a snapshot");
    }
}
