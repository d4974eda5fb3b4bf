//! The manual's page of labels matches the code. With `UPDATE_DOCS=1`, the test rewrites its tables of labels.

use std::{fs, path::Path};

use super::{FEATURES, Label, STATES};
use crate::model::migration::MARKER;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/labels.md");
const START: &str = "<!-- Generated from src/model/labels.rs; see CONTRIBUTING.md. -->\n";
const END: &str = "<!-- End of generated tables. -->";

fn table(heading: &str, labels: &[Label]) -> String {
    let mut text = format!("\n### {heading}\n\n| Label | Resource | Value | Effect |\n|---|---|---|---|\n");
    for Label { name, holder, value, effect } in labels {
        text += &format!("| `{name}` | {holder:?} | {value} | {effect} |\n");
    }
    text
}

#[test]
fn the_tables_of_labels_are_current() {
    let page = fs::read_to_string(PAGE).expect("the page is readable");
    let (before, rest) = page.split_once(START).expect("a start marker");
    let (_, after) = rest.split_once(END).expect("an end marker");
    let tables = table("Labels that you set", FEATURES) + &table("Labels that commands set", STATES);
    let expected = format!("{before}{START}{tables}\n{END}{after}");

    if page != expected {
        let update = std::env::var_os("UPDATE_DOCS").is_some();
        assert!(update, "{PAGE} is out of date: run `UPDATE_DOCS=1 cargo test --lib model::labels`");
        fs::write(PAGE, expected).expect("the page is writable");
    }
}

/// The names in the string literals under a directory that begin like Landline's headers.
fn headers_in(directory: &Path) -> Vec<String> {
    let mut headers = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory is readable") {
        let path = entry.expect("the entry is readable").path();
        if path.is_dir() {
            headers.extend(headers_in(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("the file is readable");
            let is_header = |text: &&str| text.strip_prefix("x-landline-").is_some_and(|rest| !rest.is_empty());
            headers.extend(source.split('"').filter(is_header).map(str::to_owned));
        }
    }
    headers
}

#[test]
fn the_page_lists_every_header_and_attribute() {
    let page = fs::read_to_string(PAGE).expect("the page is readable");
    let headers = headers_in(&Path::new(ROOT).join("src"));
    assert!(!headers.is_empty());

    for name in headers.iter().map(String::as_str).chain([MARKER]) {
        assert!(page.contains(&format!("| `{name}` |")), "{PAGE} has no row for {name}");
    }
}
