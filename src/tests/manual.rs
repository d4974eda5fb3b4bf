//! The generated parts of the manual match the code. With `UPDATE_DOCS=1`, these tests rewrite them.

use std::{fs, path::PathBuf};

use crate::{admin, settings::keys};

const EXAMPLE_HEADER: &str = "\
# Landline's settings with their defaults. Keep only those that you change.
# Environment variables (CONNECTORS_GCP_PORT=8085) override this file, and --set KEY=VALUE overrides both.
# `landline --config FILE check-config` validates the file and prints the effective settings.
";

fn path(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), name].iter().collect()
}

/// Reads a file of the repository at run time, so that editing a page does not rebuild the tests.
fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn check_file(name: &str, expected: &str) {
    if read(name) != expected {
        let update = std::env::var_os("UPDATE_DOCS").is_some();
        assert!(update, "{name} is out of date: run `UPDATE_DOCS=1 cargo test --lib manual::`");
        fs::write(path(name), expected).expect("the file is writable");
    }
}

fn check_table(name: &str, table: &str) {
    let page = read(name);
    let marker = page.find("<!-- Generated from").expect("a start marker");
    let start = marker + page[marker..].find('\n').expect("a line after the start marker");
    let end = page.find("<!-- End of generated table").expect("an end marker");
    check_file(name, &format!("{}\n\n{table}\n{}", &page[..start], &page[end..]));
}

/// A settings file with every default. YAML and TOML differ only in the separator.
fn example(separator: &str) -> String {
    let mut text = EXAMPLE_HEADER.to_owned();
    for (key, row) in keys::KEYS.iter().zip(keys::markdown().lines().skip(2)) {
        let default = row.split('|').nth(2).expect("a default column").trim_matches([' ', '`']);
        let bare = default.parse::<u64>().is_ok() || default.parse::<bool>().is_ok();
        let value = if bare { default.to_owned() } else { format!("{default:?}") };
        text += &format!("\n# {}\n# Values: {}\n{}{separator}{value}\n", key.about, key.range, key.name.to_lowercase());
    }
    text
}

#[test]
fn the_settings_table_is_current() {
    check_table("docs/reference/configuration.md", &keys::markdown());
}

#[test]
fn the_settings_list_of_the_helm_chart_is_current() {
    let header = "# Each setting and its allowed values. Generated from src/settings/keys.rs; see CONTRIBUTING.md.";
    let lines: Vec<_> = keys::KEYS.iter().map(|key| format!("{}: {:?}", key.name, key.range)).collect();
    check_file("deploy/helm/files/settings.yaml", &format!("{header}\n{}\n", lines.join("\n")));
}

#[test]
fn the_metrics_table_is_current() {
    check_table("docs/reference/metrics.md", &admin::markdown());
}

#[test]
fn the_example_settings_files_are_current() {
    check_file("config/landline.yaml", &example(": "));
    check_file("config/landline.toml", &example(" = "));
}
