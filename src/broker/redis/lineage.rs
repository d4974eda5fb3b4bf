//! Tells a primary's successor from a former primary, when a single address can lead to either.

use std::time::Duration;

use tokio::time::Instant;

use super::info;

/// A former primary that restarts is a primary again until a Sentinel demotes it, 10 to 20 seconds after it has loaded its data.
/// Loading can take any time, so its uptime says nothing about that.
const SETTLED_AFTER: Duration = Duration::from_secs(60);

/// Where a server's data comes from, according to `INFO`.
#[derive(Debug, Clone)]
pub struct Lineage {
    /// The replication ID. A restart and a promotion change it.
    id: String,
    /// After a promotion, the ID of the primary that the server replicated.
    former_id: String,
    is_loading: bool,
}

impl Lineage {
    pub fn parse(info: &str) -> Self {
        let field = |name| info::field(info, name).unwrap_or_default();
        Self {
            id: field("master_replid").to_owned(),
            former_id: field("master_replid2").to_owned(),
            is_loading: field("loading") == "1",
        }
    }
}

/// Decides when a node leaves its primary for another one that the address leads to.
#[derive(Debug, Default)]
pub struct Succession {
    /// The replication ID of a primary that is unrelated to the node's, and when the node first saw it serve.
    unrelated: Option<(String, Instant)>,
}

impl Succession {
    pub fn should_follow(&mut self, reached: &Lineage, current: &Lineage, now: Instant) -> bool {
        if reached.is_loading || reached.id == current.former_id {
            return false;
        }
        if reached.former_id == current.id {
            return true;
        }

        self.unrelated.take_if(|(id, _)| *id != reached.id);
        let (_, first_seen) = self.unrelated.get_or_insert_with(|| (reached.id.clone(), now));
        now - *first_seen >= SETTLED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: &str, former_id: &str, loading: u8) -> Lineage {
        Lineage::parse(&format!("loading:{loading}\r\nmaster_replid:{id}\r\nmaster_replid2:{former_id}\r\n"))
    }

    /// The second at which a node on `b`, which replaced `a`, leaves for one of these primaries.
    fn follows_at(sightings: &[(u64, &Lineage)]) -> Option<u64> {
        let (mut succession, current, start) = (Succession::default(), server("b", "a", 0), Instant::now());
        let mut sightings = sightings.iter();
        let followed =
            sightings.find(|(at, reached)| succession.should_follow(reached, &current, start + Duration::from_secs(*at)));
        followed.map(|(at, _)| *at)
    }

    #[test]
    fn a_successor_is_followed_at_once_and_an_unrelated_primary_after_a_minute() {
        let unrelated = server("c", "0", 0);

        assert_eq!(follows_at(&[(0, &server("c", "b", 0))]), Some(0));
        assert_eq!(follows_at(&[(0, &unrelated), (59, &unrelated), (60, &unrelated)]), Some(60));
    }

    #[test]
    fn a_former_primary_is_not_followed() {
        let (deposed, loading) = (server("a", "0", 0), server("c", "0", 1));
        let (from_file, from_snapshot) = (server("c", "0", 0), server("d", "a", 0));

        assert_eq!(follows_at(&[(0, &deposed), (1000, &deposed)]), None);
        assert_eq!(follows_at(&[(0, &from_snapshot), (20, &from_snapshot)]), None);
        assert_eq!(follows_at(&[(0, &loading), (600, &loading), (610, &from_file), (630, &from_file)]), None, "a slow start");
        assert_eq!(follows_at(&[(0, &from_file), (600, &from_snapshot)]), None, "a second restart");
    }
}
