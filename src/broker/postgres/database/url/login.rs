//! The user and password of a connection string. They are rotated in `BROKER_URL_FILE` or in a service file.

use parking_lot::Mutex;

use super::{DEFAULT_SCHEMA, Url, defaults, hosts, parameters};
use crate::{
    broker::common::url_file::{self, BrokerUrl},
    util::text_file::reloaded::Reloaded,
};

#[derive(Clone, Default)]
pub struct Login {
    pub user: Option<String>,
    pub password: Option<String>,
}

impl Login {
    /// Empty until the string has been read again successfully.
    pub fn reloaded(url: BrokerUrl<'_>, initial: &Url) -> Reloaded<Self> {
        let known_hosts = initial.hosts.clone();
        let last_hosts = Mutex::new(initial.hosts.clone());
        let schema = initial.schema.clone();
        let names_database = initial.driver.get_dbname().is_some();
        let database = initial.driver.get_dbname().or(initial.driver.get_user()).map(String::from);

        let parse = move |text: &str| {
            let mut given = parameters(text, &defaults::process_environment)?.given;
            let hosts = hosts(&mut given)?;
            if !hosts.iter().any(|host| known_hosts.contains(host)) {
                return Err(url_file::OTHER_SERVER.to_owned());
            }
            // If neither version names a database, it stays that of the first user.
            if (names_database || given.contains_key("dbname")) && given.get("dbname").or(given.get("user")) != database.as_ref()
            {
                return Err("the URL names another database, which requires a restart".into());
            }
            if given.get("schema").map_or(DEFAULT_SCHEMA, String::as_str) != schema {
                return Err("the URL names another schema, which requires a restart".into());
            }

            // The lists overlap, so this is the same cluster and the credentials apply.
            let previous = std::mem::replace(&mut *last_hosts.lock(), hosts.clone());
            if hosts != previous && hosts != known_hosts {
                tracing::warn!("the hosts or ports in the PostgreSQL URL have changed, which takes effect only after a restart");
            }
            Ok(Self { user: given.remove("user"), password: given.remove("password") })
        };
        url.reloaded(Self::default(), parse)
    }
}
