//! The manual's SQL, run by an administrator who is not a superuser, as on a managed service.

use super::*;

/// The first block of SQL on a page, for the role `manual`: the server already has `landline`.
fn first_sql(page: &str) -> String {
    let page = std::fs::read_to_string(format!("{}/docs/operating/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    page.split("```sql").nth(1).and_then(|rest| rest.split("```").next()).unwrap().replace("landline", "manual")
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_manuals_setup_and_second_role_need_no_superuser() {
    let server = Server::start("");
    server.sql("CREATE ROLE administrator LOGIN CREATEROLE; ALTER DATABASE postgres OWNER TO administrator");
    let administrator = server.connect("administrator").await;

    for (page, role) in [("postgresql.md", "manual"), ("secrets.md", "green")] {
        administrator.batch_execute(&first_sql(page)).await.unwrap();
        let url = format!("{}?schema=manual", server.url().replace("landline:", &format!("{role}:")));
        Postgres::open(&url, Options::default()).await.unwrap();
    }
}
