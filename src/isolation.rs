//! Runs a unit test in a process of its own. `cargo test` runs all of them in one, where they share the memory pools.

use std::{env, process::Command};

const MARKER: &str = "LANDLINE_ISOLATED_TEST";

/// Returns true if another process has run the test with this path and passed. The caller then returns.
pub(crate) fn passed_in_own_process(module: &str, test: &str) -> bool {
    if env::var_os(MARKER).is_some() {
        return false;
    }
    let name = format!("{}::{test}", module.trim_start_matches("landline::"));
    let output = Command::new(env::current_exe().unwrap()).args(["--exact", &name]).env(MARKER, "1").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
    true
}
