//! The memory that the process may use.

use std::{
    fs,
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The budget of a node without a limit, which shares its machine with other programs.
const UNLIMITED_BUDGET: u64 = 1 << 30;

/// A node with less than this is [small](is_small).
pub(super) const SMALL_BELOW: u64 = 1 << 30;

/// 0 if no limit is configured.
static CONFIGURED: AtomicU64 = AtomicU64::new(0);

/// The container's limit, if there is one, and the machine's memory.
static DETECTED: LazyLock<(Option<u64>, u64)> = LazyLock::new(|| {
    let machine = machine(Path::new("/")).unwrap_or(UNLIMITED_BUDGET);
    (container(Path::new("/")).filter(|limit| *limit < machine), machine)
});

/// Overrides the container's limit, unless `bytes` is 0. Existing pools keep their sizes.
pub(crate) fn configure(bytes: u64) {
    CONFIGURED.store(bytes, Relaxed);
}

fn effective() -> Option<u64> {
    Some(CONFIGURED.load(Relaxed)).filter(|bytes| *bytes > 0).or(DETECTED.0)
}

/// The limit, or else the machine's memory.
pub(crate) fn available() -> u64 {
    effective().unwrap_or(DETECTED.1)
}

/// The amount that the pools are sized from.
pub(crate) fn planned() -> u64 {
    effective().unwrap_or(DETECTED.1.min(UNLIMITED_BUDGET))
}

/// Whether the node saves memory at the cost of some speed.
pub(crate) fn is_small() -> bool {
    planned() < SMALL_BELOW
}

fn read(root: &Path, path: impl AsRef<Path>) -> String {
    fs::read_to_string(root.join(path)).unwrap_or_default()
}

/// The number that follows `name` in a file of such lines.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|first| *first == name).and(words.next())?.parse().ok()
    })
}

/// `/proc` comes first, because some container runtimes show their limit there.
fn machine(root: &Path) -> Option<u64> {
    field(&read(root, "proc/meminfo"), "MemTotal:").map(|kibibytes| kibibytes << 10).or_else(physical_memory)
}

#[allow(unsafe_code, reason = "rustix has no portable call for this")]
fn physical_memory() -> Option<u64> {
    // SAFETY: `sysconf` takes no pointers, and returns -1 for a name that the system does not support.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    u64::try_from(pages).ok().filter(|pages| *pages > 0)?.checked_mul(rustix::param::page_size() as u64)
}

/// The lowest limit of the process's cgroup (v1 or v2) and its ancestors.
fn container(root: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for line in read(root, "proc/self/cgroup").lines() {
        let Some((controllers, group)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) else { continue };
        let is_v1 = !controllers.is_empty();
        if is_v1 && !controllers.split(',').any(|controller| controller == "memory") {
            continue;
        }
        for group in Path::new(group).ancestors() {
            let directory = root.join("sys/fs/cgroup").join(controllers).join(group);
            let number = |file| read(&directory, file).trim().parse::<u64>().ok();
            limits.extend(if is_v1 {
                // The second covers ancestors that the container cannot see.
                [number("memory.limit_in_bytes"), field(&read(&directory, "memory.stat"), "hierarchical_memory_limit")]
            } else {
                // Above the second, the kernel throttles the process almost to a standstill.
                [number("memory.max"), number("memory.high")]
            });
        }
    }
    limits.into_iter().flatten().min()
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
        container(root.path()).into_iter().chain(machine(root.path())).min()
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

    #[test]
    fn a_throttling_limit_and_that_of_a_hidden_parent_apply() {
        let high = [("sys/fs/cgroup/unit/memory.max", "5000\n"), ("sys/fs/cgroup/memory.high", "4000\n")];
        assert_eq!(limit("0::/unit\n", &high), Some(4000));
        for controllers in ["memory", "cpu,memory"] {
            let [own, stat] = ["limit_in_bytes", "stat"].map(|file| format!("sys/fs/cgroup/{controllers}/memory.{file}"));
            let files = [(&*own, "9223372036854771712\n"), (&*stat, "cache 1\nhierarchical_memory_limit 3000\n")];
            assert_eq!(limit(&format!("4:{controllers}:/ecs/task/container\n"), &files), Some(3000));
        }
    }

    #[test]
    fn a_system_without_proc_has_its_physical_memory() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(container(root.path()), None);
        let bytes = machine(root.path()).unwrap();
        assert!((256 << 20..1 << 50).contains(&bytes), "{bytes}");
    }
}
