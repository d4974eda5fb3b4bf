//! Imports run inwards only: reads the `crate::` and `super::` paths of every source file and holds them against the layers.

use std::{fs, path::Path};

/// The layers from top to bottom. Each may name only those on later lines. A part of a folder that is listed is its own layer.
const LAYERS: &[&str] = &[
    "cli",
    "app",
    "tools/mirror tools/bench",
    "tools/resource_file",
    "tools/client",
    "server",
    "settings",
    "admin api sinks/push sinks/exports",
    "recovery",
    "auth",
    "connector",
    "broker/factory",
    "broker/embedded broker/postgres broker/redis",
    "broker/queue",
    "broker rules",
    "audit telemetry",
    "budget",
    "tls model",
    "util dependencies main tools sinks",
];

/// Layers that only these others may name, so that everything else works on every broker.
const RESTRICTED: &[(&str, &[&str])] = &[
    ("broker/factory", &["cli", "app", "settings", "sinks/exports"]),
    ("broker/embedded", &["cli", "broker/factory"]),
    ("broker/postgres", &["broker/factory"]),
    ("broker/redis", &["broker/factory"]),
    ("broker/queue", &["broker/embedded", "broker/postgres"]),
];

/// What a client of any endpoint must not name, although it is above them.
const NODE_ONLY: &[&str] = &["admin", "sinks", "recovery", "connector", "broker"];

/// The connector's parts from top to bottom, as module and type. None may name a part above it, or the facade.
const CONNECTOR_PARTS: &[(&str, &str)] = &[
    ("emulation", "Connector"),
    ("monitor", "Monitor"),
    ("diagnosis", "Diagnostics"),
    ("operations", "Operations"),
    ("delivery", "Delivery"),
    ("publish", "Publisher"),
    ("expiry", "Expiry"),
    ("resources", "Resources"),
    ("transforms", "Transforms"),
    ("peers", "Peers"),
    ("observer", "Observer"),
    ("encryption", "Encryption"),
];

/// The Redis engine's parts from top to bottom. None may name a part above it.
const REDIS_PARTS: &[&str] = &[
    "bulk",
    "inspect",
    "verify",
    "node",
    "maintenance",
    "publishing",
    "leasing",
    "catalog",
    "seeking",
    "merge",
    "queues",
    "streams",
    "permits",
    "executor",
    "calls",
];

/// The PostgreSQL engine's parts from top to bottom. None may name a part above it.
const POSTGRES_PARTS: &[&str] = &[
    "bulk",
    "external",
    "probe",
    "acceptance",
    "background",
    "publishing",
    "delivery",
    "catalog",
    "writer",
    "node",
    "queue",
    "log",
    "sql",
    "migrations",
    "database",
];

/// The embedded log's facade and parts from top to bottom. None may name one above it.
const LOG_PARTS: &str = "Log Backend simulated memory scan read reserve disk stepping writer allocator worker shared head \
    committer pool positions schedule wait recovery watermark window segment directory volume correction frame fs types";

/// The crate's root names everything; the others are compiled for tests only, which stand on a real engine.
const SKIPPED: &[&str] = &["lib.rs", "tests.rs", "rig.rs"];

/// Where the tests within a file begin; they end the file.
const TESTS: &str = "#[cfg(test)]\nmod tests {";

#[test]
fn imports_run_inwards_only() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect(&root, &mut files);
    assert!(files.len() > 20, "the sources are at {}", root.display());
    let wrong: Vec<_> = files.iter().flat_map(|file| violations(file, &fs::read_to_string(root.join(file)).unwrap())).collect();
    assert!(wrong.is_empty(), "imports that run outwards:\n{}", wrong.join("\n"));
}

#[test]
fn the_server_calls_the_connectors_parts_and_not_its_public_methods() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut facade = Vec::new();
    collect(&root.join("connector/facade"), &mut facade);
    let words: Vec<_> = facade.iter().flat_map(|file| tokens(&fs::read_to_string(root.join(file)).unwrap())).collect();
    let methods: Vec<_> = words.windows(3).filter(|words| words[..2] == ["async", "fn"]).map(|words| &words[2]).collect();
    assert!(methods.iter().any(|method| *method == "create_topic"));

    let mut files = Vec::new();
    collect(&root, &mut files);
    let mut wrong = Vec::new();
    for file in files.iter().filter(|file| !file.contains("/tests/")) {
        let text = fs::read_to_string(root.join(file)).unwrap();
        for call in tokens(text.split(TESTS).next().unwrap_or_default()).windows(4) {
            if call[..2] == ["connector", "."] && methods.contains(&&call[2]) && call[3] == "(" {
                wrong.push(format!("{file}: {}", call[2]));
            }
        }
    }
    assert!(wrong.is_empty(), "call the part that does the work:\n{}", wrong.join("\n"));
}

#[test]
fn the_connectors_parts_use_only_those_below_them() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect(&root.join("connector"), &mut files);
    let mut wrong = Vec::new();
    for file in files {
        let module: Vec<_> = file.trim_end_matches(".rs").split('/').collect();
        if matches!(module[1], "tests" | "facade") {
            continue;
        }
        // A file outside every part is below them all.
        let above: Vec<_> = CONNECTOR_PARTS.iter().take_while(|(part, _)| *part != module[1]).collect();
        let text = fs::read_to_string(root.join(&file)).unwrap();
        for path in paths(&module, text.split(TESTS).next().unwrap_or_default()) {
            if let [layer, name, ..] = &path[..]
                && layer == "connector"
                && above.iter().any(|(part, of_type)| name == part || name == of_type)
            {
                wrong.push(format!("{file}: {}", path.join("::")));
            }
        }
    }
    assert!(wrong.is_empty(), "imports that run upwards:\n{}", wrong.join("\n"));
}

#[test]
fn the_redis_engines_parts_use_only_those_below_them_and_call_through_the_executor() {
    check_engine("redis", REDIS_PARTS, &[("shards.call", &["executor", "connection"]), ("\"landline_", &["calls", "library"])]);
}

#[test]
fn the_postgres_engines_parts_use_only_those_below_them_and_send_typed_requests() {
    let owners: &[&str] = &["sql", "migrations", "database", "external"];
    check_engine("postgres", POSTGRES_PARTS, &[("SELECT ", owners), (" landline.", owners), ("try_get", owners)]);
}

#[test]
fn the_embedded_logs_parts_use_only_those_below_them_and_its_state_machines_read_no_clock() {
    let parts: Vec<_> = LOG_PARTS.split_whitespace().collect();
    check_engine("embedded/log", &parts, &[("Instant::now", &["schedule", "writer", "fs"])]);
}

/// `markers` has pieces of text, each with the only parts that may contain it.
fn check_engine(engine: &str, parts: &[&str], markers: &[(&str, &[&str])]) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect(&root.join("broker").join(engine), &mut files);

    let mut wrong = Vec::new();
    for file in files.iter().filter(|file| !file.contains("/tests/")) {
        let module: Vec<_> = file.trim_end_matches(".rs").split('/').collect();
        let (parent, [own, ..]) = module.split_at(1 + engine.split('/').count()) else { unreachable!("{file}") };
        let text = fs::read_to_string(root.join(file)).unwrap();
        let text = text.split(TESTS).next().unwrap_or_default();

        // A file outside every part is below them all.
        for above in parts.iter().take_while(|part| *part != own) {
            if paths(&module, text).iter().any(|path| path.iter().take(parent.len() + 1).eq(parent.iter().chain([above]))) {
                wrong.push(format!("{file} uses {above}"));
            }
        }
        for (marker, owners) in markers {
            if text.contains(marker) && !owners.contains(own) {
                wrong.push(format!("{file} has {marker}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn an_import_that_runs_outwards_is_found_however_it_is_written() {
    for (file, text) in [
        ("model/names.rs", "use crate::rules::filter::Filter;"),
        ("broker.rs", "use crate::{model::Name, connector::Connector};"),
        ("broker.rs", "use self::embedded::Embedded;"),
        ("rules/filter.rs", "fn f() -> crate::broker::Record { todo() }"),
        ("broker/embedded/queue.rs", "use super::super::redis::Client;"),
        ("broker/embedded.rs", "use crate::{\n    broker::{self, redis::{Client}},\n};"),
        ("connector/pull.rs", "use super::{super::api::status, topics};"),
        ("connector.rs", "use crate::broker::{Broker, embedded::Embedded};"),
        ("api/rest.rs", "use super::super::super::app;"),
        ("model.rs", "use super::rules;"),
        ("admin/api.rs", "use crate::api::status;"),
        ("tools/mirror.rs", "use crate::connector::Connector;"),
        ("main.rs", "use landline::connector::Connector;"),
    ] {
        assert_eq!(violations(file, text).len(), 1, "{file}: {text}");
    }
}

#[test]
fn imports_that_run_inwards_pass() {
    for (file, text) in [
        ("app/start.rs", "use crate::{broker::factory::{self, Location}, settings::Config};"),
        ("app.rs", "use self::{connection::Server}; use crate::api::grpc;"),
        ("broker/embedded.rs", "use super::{Append, Broker}; use self::queue::Queue;"),
        ("broker/embedded/queue/due.rs", "use super::super::super::Session; use crate::model::Name;"),
        ("connector.rs", "// use crate::api::status;\nuse crate::broker::{Broker, BrokerError};"),
        ("settings/tests.rs", "use super::*;"),
    ] {
        assert_eq!(violations(file, text), Vec::<String>::new(), "{file}: {text}");
    }
}

fn collect(folder: &Path, files: &mut Vec<String>) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path == root.join("tests") {
            continue;
        }
        if path.is_dir() {
            collect(&path, files);
        } else if path.extension().is_some_and(|e| e == "rs")
            && path.file_name().is_none_or(|name| !SKIPPED.iter().any(|s| name == *s))
        {
            files.push(path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned());
        }
    }
}

/// What a file names that its layer must not.
fn violations(file: &str, text: &str) -> Vec<String> {
    // A quoted path is a log target, not an import.
    let text = &text.split(TESTS).next().unwrap_or_default().replace("\"landline::", "\"");
    let module: Vec<_> = file.trim_end_matches(".rs").split('/').collect();
    let Some((own, own_line)) = layer(&module) else {
        return vec![format!("{file}: its layer is not in the table")];
    };
    let mut named = Vec::new();
    for path in paths(&module, text) {
        let path: Vec<_> = path.iter().map(String::as_str).collect();
        // Other names at the root come from modules within a file, whose `super` is the file.
        let Some((layer, line)) = layer(&path) else { continue };
        let is_restricted = RESTRICTED.iter().any(|(name, users)| *name == layer && !users.contains(&own))
            || (module[0] == "tools" && NODE_ONLY.contains(&path[0]));
        if layer != own && (line <= own_line || is_restricted) {
            named.push(format!("{file}: {}", path.join("::")));
        }
    }
    named
}

/// The layer of a module, and its line in the table.
fn layer(module: &[&str]) -> Option<(&'static str, usize)> {
    let layers = LAYERS.iter().enumerate().flat_map(|(line, names)| names.split(' ').map(move |name| (name, line)));
    layers.filter(|(name, _)| module.starts_with(&name.split('/').collect::<Vec<_>>())).max_by_key(|(name, _)| name.len())
}

/// Every path that begins at the crate's root or climbs towards it, from the root on.
fn paths(module: &[&str], text: &str) -> Vec<Vec<String>> {
    let tokens = tokens(text);
    let mut found = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        let starts_path = at == 0 || tokens[at - 1] != "::";
        if starts_path
            && matches!(tokens[at].as_str(), "crate" | "landline" | "self" | "super")
            && tokens.get(at + 1).is_some_and(|t| t == "::")
        {
            at = tree(&tokens, at, &module.iter().map(ToString::to_string).collect::<Vec<_>>(), &mut found);
        } else {
            at += 1;
        }
    }
    found
}

/// Reads one path or tree of paths below `base`; answers where it ends.
fn tree(tokens: &[String], mut at: usize, base: &[String], found: &mut Vec<Vec<String>>) -> usize {
    let mut path = base.to_vec();
    loop {
        match tokens.get(at).map(String::as_str) {
            Some("crate" | "landline") => path.clear(),
            Some("self") => {}
            Some("super") => _ = path.pop(),
            Some("{") => {
                at += 1;
                while tokens.get(at).is_some_and(|t| t != "}") {
                    if tokens[at] == "," {
                        at += 1;
                    } else {
                        at = tree(tokens, at, &path, found);
                    }
                }
                return at + 1;
            }
            Some(word) if word.starts_with(|c: char| c.is_alphanumeric() || "_*".contains(c)) => path.push(word.to_owned()),
            _ => return at + 1,
        }
        at += 1;
        if tokens.get(at).is_none_or(|t| t != "::") {
            // An alias is not part of the path.
            if tokens.get(at).is_some_and(|t| t == "as") {
                at += 2;
            }
            found.push(path);
            return at;
        }
        at += 1;
    }
}

/// Words, `::`, and single signs; comments are left out.
fn tokens(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    for line in text.lines() {
        let mut rest = line.split("//").next().unwrap_or_default();
        while let Some(first) = rest.chars().next() {
            let length = if first.is_alphanumeric() || first == '_' {
                rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };
            if !first.is_whitespace() {
                tokens.push(rest[..length].to_owned());
            }
            rest = &rest[length..];
        }
    }
    tokens
}
