//! Reads the manual and the other files that `src/tests/manual.rs` keeps equal to the code.

use std::{fs, path::Path};

/// Reads a file of the repository at run time, so that editing a page does not rebuild the tests.
pub fn read(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The names of the settings that hold the path of a file.
pub fn file_settings() -> Vec<String> {
    let list = read("deploy/helm/files/settings.yaml");
    let names = list.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned()));
    let names: Vec<_> = names.filter(|name| name.ends_with("_FILE")).collect();
    assert!(!names.is_empty());
    names
}

/// The table of the metrics that every broker has.
pub fn metrics_table() -> String {
    let page = read("docs/reference/metrics.md");
    let lines = page.lines().skip_while(|line| !line.starts_with("<!-- Generated from")).skip(2);
    lines.take_while(|line| line.starts_with('|')).collect::<Vec<_>>().join("\n")
}
