//! The manual's tables of causes match the code. With `UPDATE_DOCS=1`, the test rewrites them.

use std::fs;

use super::TABLES;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operating/troubleshooting.md");
const START: &str = "<!-- Generated from src/connector/diagnosis/causes.rs; see CONTRIBUTING.md. -->\n";
const END: &str = "<!-- End of generated tables. -->";

fn markdown() -> String {
    let mut text = String::new();
    for (heading, rows) in TABLES {
        text += &format!("\n### {heading}\n\n| Cause | Reported when | Remedy | Metric |\n|---|---|---|---|\n");
        for cells in *rows {
            text += &format!("| {} |\n", cells.join(" | "));
        }
    }
    text
}

#[test]
fn the_tables_of_causes_are_current() {
    let page = fs::read_to_string(PAGE).expect("the page is readable");
    let (before, rest) = page.split_once(START).expect("a start marker");
    let (_, after) = rest.split_once(END).expect("an end marker");
    let expected = format!("{before}{START}{}\n{END}{after}", markdown());

    if page != expected {
        let update = std::env::var_os("UPDATE_DOCS").is_some();
        assert!(update, "{PAGE} is out of date: run `UPDATE_DOCS=1 cargo test --lib diagnosis::causes`");
        fs::write(PAGE, expected).expect("the page is writable");
    }
}
