//! Generates `schema.sql` from the migrations and revisions. `UPDATE_GOLDEN=1` rewrites the file.

use super::*;
use crate::broker::postgres::migrations::{ACTIVATION, MIGRATIONS, REVISIONS};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/broker/postgres/schema.sql");

const HEADER: &str = "\
-- The current tables, views and functions, for reading only: nothing runs this file. It leaves out privileges, initial rows and the
-- settings that DO blocks give to functions. To change the schema, add a revision, and then regenerate this file:
--
--     UPDATE_GOLDEN=1 cargo test --lib postgres::tests::schema
";

struct Statement {
    /// The lines of comment directly above it.
    comment: String,
    sql: String,
}

impl Statement {
    fn created_function(&self) -> Option<&str> {
        Some(self.sql.strip_prefix("CREATE FUNCTION ")?.split_once('(')?.0)
    }
}

fn statements(script: &str) -> Vec<Statement> {
    let mut statements = Vec::new();
    let mut comment = String::new();
    let mut sql = String::new();
    for line in script.split_inclusive('\n') {
        if !sql.is_empty() || !(line.starts_with("--") || line.trim().is_empty()) {
            sql.push_str(line);
        } else if line.starts_with("-- ") {
            comment.push_str(line);
        } else {
            comment.clear();
        }
        let code = line.split("--").next().unwrap().trim_end();
        if code.ends_with(';') && sql.matches("$$").count().is_multiple_of(2) {
            statements.push(Statement { comment: std::mem::take(&mut comment), sql: std::mem::take(&mut sql) });
        }
    }
    assert_eq!(sql, "", "a statement does not end");
    statements
}

/// Removes the statement that creates an object, and the later ones that alter it or give it a rule.
fn remove(kept: &mut Vec<Statement>, kind: &str, name: &str) {
    let is_about = |statement: &Statement| statement.sql.lines().next().unwrap().split([' ', '(']).any(|word| word == name);
    let at = kept.iter().position(|known| known.sql.starts_with(&format!("CREATE {kind} ")) && is_about(known)).unwrap();
    kept.extract_if(at.., |statement| is_about(statement)).for_each(drop);
}

/// The definitions that remain once every script has run.
fn definitions() -> Vec<Statement> {
    let mut kept: Vec<Statement> = Vec::new();
    let find = |kept: &[Statement], name: &str| kept.iter().position(|known| known.created_function() == Some(name)).unwrap();
    for mut statement in MIGRATIONS.into_iter().chain(REVISIONS).chain([ACTIVATION]).flat_map(statements) {
        let text = statement.sql.trim_end().trim_end_matches(';').to_owned();
        if text.starts_with("CREATE OR REPLACE FUNCTION ") {
            statement.sql = statement.sql.replacen(" OR REPLACE", "", 1);
            let at = find(&kept, statement.created_function().unwrap());
            kept[at].sql = statement.sql;
            kept[at].comment.push_str(&statement.comment);
        } else if text.starts_with("CREATE OR REPLACE VIEW ") {
            let sql = statement.sql.replacen(" OR REPLACE", "", 1);
            let view = kept.iter_mut().find(|known| known.sql.lines().next() == sql.lines().next()).unwrap();
            view.sql = sql;
        } else if text.starts_with("DROP ") || text.starts_with("DO ") {
            for (kind, names) in text.lines().filter_map(|line| line.trim_start().strip_prefix("DROP ")?.split_once(' ')) {
                names.trim_end_matches(';').split(", ").for_each(|name| remove(&mut kept, kind, name));
            }
        } else if let Some((name, new)) = text.strip_prefix("ALTER FUNCTION ").and_then(|rest| rest.split_once(" RENAME TO ")) {
            let at = find(&kept, name);
            kept[at].sql = kept[at].sql.replacen(name, &format!("landline.{new}"), 1);
        } else if !["REVOKE ", "INSERT "].iter().any(|start| text.starts_with(start)) {
            kept.push(statement);
        }
    }
    // Tables come first.
    kept.sort_by_key(|statement| statement.created_function().is_some());
    kept
}

#[test]
fn the_schema_file_is_current() {
    let mut generated = HEADER.to_owned();
    for Statement { comment, sql } in definitions() {
        generated.extend(["\n", &comment, &sql]);
    }
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(PATH, &generated).unwrap();
    }
    assert!(std::fs::read_to_string(PATH).unwrap() == generated, "schema.sql is out of date; its header has the command");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_schema_file_has_the_functions_that_a_database_has() {
    let rig = Rig::new().await;
    let database = &rig.broker.node.database;
    let schema = database.server.url.schema.as_str();
    let connection = database.get().await.unwrap();
    let sql = "SELECT proname::text, prosrc FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = $1";
    let rows = connection.query(sql, &[&schema]).await.unwrap();

    let mut functions = definitions();
    functions.retain(|statement| statement.created_function().is_some());
    assert_eq!(functions.len(), rows.len());
    for row in rows {
        let name = format!("landline.{}", row.get::<_, &str>("proname"));
        let body = row.get::<_, &str>("prosrc").replace(&format!("\"{schema}\"."), "landline.");
        let is_same = |function: &Statement| function.created_function() == Some(&name) && function.sql.contains(&body);
        assert!(functions.iter().any(is_same), "{name} differs: {body}");
    }
}
