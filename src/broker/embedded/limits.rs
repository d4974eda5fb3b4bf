//! Backpressure on the state that does grow, so that it fits into memory and into a checkpoint.

use std::{fs, path::Path, sync::LazyLock};

use crate::broker::BrokerError;

/// Delivery state may take one in this many bytes of memory. A checkpoint briefly needs two more copies of it.
const DELIVERY_SHARE: u64 = 8;
/// The same for index summaries and the bitmaps of filtered subscriptions.
const BACKLOG_SHARE: u64 = 4;
/// Every subscription may use one in this many bytes of the delivery budget, whatever the others use.
const GUARANTEED_SHARE: u64 = 256;

/// Budgets and their use, in bytes.
pub struct Limits {
    /// The memory available to the process.
    pub memory: u64,
    /// Memory used for leases, redeliveries and ordering keys.
    pub delivery: u64,
    /// Memory used for the backlog, as of the last survey.
    pub backlog: u64,
    /// While the disk is full, the delivery state that the next checkpoint has space for.
    pub checkpoint: Option<u64>,
    /// The disk has no space to reserve for a larger checkpoint.
    pub reserve_incomplete: bool,
}

impl Default for Limits {
    fn default() -> Self {
        static MEMORY: LazyLock<u64> = LazyLock::new(|| memory_limit(Path::new("/")).unwrap_or(u64::MAX));
        Self { memory: *MEMORY, delivery: 0, backlog: 0, checkpoint: None, reserve_incomplete: false }
    }
}

impl Limits {
    /// The delivery state allowed to a queue that has `own` bytes of it: half of what the other queues leave.
    pub fn delivery_limit(&self, own: u64) -> u64 {
        let budget = (self.memory / DELIVERY_SHARE).min(self.checkpoint.unwrap_or(u64::MAX));
        (budget.saturating_sub(self.delivery - own) / 2).max(budget / GUARANTEED_SHARE)
    }

    pub fn admit_publish(&self) -> Result<(), BrokerError> {
        let (used, limit) = (self.backlog, self.memory);
        if used > limit / BACKLOG_SHARE {
            return Err(BrokerError::Full(format!("the backlog's index uses {used} bytes of the memory limit of {limit} bytes")));
        }
        Ok(())
    }

    pub fn admit_resource(&self) -> Result<(), BrokerError> {
        if self.reserve_incomplete { Err(BrokerError::Full("no disk space for more resources".into())) } else { Ok(()) }
    }
}

/// The least of the machine's memory and the limits of the process's cgroup (v1 or v2) and its ancestors.
fn memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let kibibytes = |line: &str| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok();
    let mut limits: Vec<u64> = read(Path::new("proc/meminfo")).lines().filter_map(kibibytes).map(|size| size << 10).collect();
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let Some((controllers, group)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) else { continue };
        let (mount, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        let limit = |group: &Path| read(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok();
        limits.extend(Path::new(group).ancestors().filter_map(limit));
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let proc = [("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n"), ("proc/self/cgroup", cgroup)];
        for (name, text) in proc.iter().chain(files) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        memory_limit(root.path())
    }

    #[test]
    fn the_memory_limit_is_the_tightest_that_applies() {
        assert_eq!(limit("0::/\n", &[("sys/fs/cgroup/memory.max", "max\n")]), Some(8192));
        assert_eq!(limit("0::/\n", &[("sys/fs/cgroup/memory.max", "1000\n")]), Some(1000));
        let nested = [("sys/fs/cgroup/pod/memory.max", "2000\n"), ("sys/fs/cgroup/pod/app/memory.max", "max\n")];
        assert_eq!(limit("0::/pod/app\n", &nested), Some(2000));
        // Docker with cgroup v1 mounts the container's group at the root.
        assert_eq!(
            limit("4:memory:/docker/1\n1:cpu:/\n", &[("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n")]),
            Some(3000)
        );
    }
}
