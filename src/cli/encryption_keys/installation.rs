//! Asks the running installation what it encrypts with, and what it has stored.

use std::time::Duration;

use http::Method;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{runtime::Runtime, time::timeout};

use crate::{
    cli::{
        CommandError,
        admin_client::{AdminClient, AdminError, AdminOptions},
    },
    connector::operations::destruction::KeysOfNodes,
    model::encryption::KeyId,
    recovery::key_holders::KeyHolder,
    settings::Config,
    util::task,
};

/// A node that is still working sends a line feed several times within this.
const SILENCE: Duration = Duration::from_secs(60);

/// The end of a response that takes long.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome<T> {
    Result(T),
    Error(String),
}

pub(super) struct Installation {
    client: AdminClient,
    runtime: Runtime,
}

impl Installation {
    pub fn at(admin: &AdminOptions, config: &Config) -> Result<Self, CommandError> {
        let runtime = crate::cli::runtime()?;
        let config = task::block_on(&runtime, admin.endpoint.follow_environment(config))?;
        let client = task::block_on(&runtime, AdminClient::new(admin, &config))?;
        Ok(Self { client, runtime })
    }

    pub fn nodes(&self) -> Result<KeysOfNodes, AdminError> {
        let request = self.client.request(Method::GET, "/api/v1/encryption/nodes");
        task::block_on(&self.runtime, self.client.json(request))
    }

    pub fn holders(&self, id: KeyId) -> Result<Vec<KeyHolder>, AdminError> {
        task::block_on(&self.runtime, self.wait_for(Method::GET, "holders", id))
    }

    pub fn retire(&self, id: KeyId) -> Result<(), AdminError> {
        task::block_on(&self.runtime, self.wait_for(Method::POST, "retire", id))
    }

    /// Returns the number of records.
    pub fn reencrypt_audit_log(&self, id: KeyId) -> Result<u64, AdminError> {
        task::block_on(&self.runtime, self.wait_for(Method::POST, "audit-log", id))
    }

    async fn wait_for<T: DeserializeOwned>(&self, method: Method, route: &str, id: KeyId) -> Result<T, AdminError> {
        let client = &self.client;
        let mut response =
            client.send(client.request(method, &format!("/api/v1/encryption/{route}?id={}", hex::encode(id)))).await?;

        let mut body = Vec::new();
        loop {
            let chunk = timeout(SILENCE, response.chunk()).await.map_err(|error| client.failure(&error))?;
            match chunk.map_err(|error| client.failure(&error.without_url()))? {
                Some(chunk) => body.extend_from_slice(&chunk),
                None => break,
            }
        }

        match serde_json::from_slice::<Outcome<T>>(&body).map_err(|error| client.failure(&error))? {
            Outcome::Result(result) => Ok(result),
            Outcome::Error(message) => Err(AdminError { status: None, message }),
        }
    }
}
