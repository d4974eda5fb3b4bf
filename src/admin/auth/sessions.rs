//! The sessions of single sign-on. They are records in the broker, so they work on every node and survive a restart.
//!
//! A record is named by the digest of its cookie. It has the user's principals but no roles, so policy changes apply to it.

use std::cmp::Reverse;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use super::operators::{digest_of, random};
use crate::{
    broker::{Engine, EngineError, Kind, pages::Pages},
    connector::{Error, cluster::records, record},
};

const PREFIX: &str = "console-session/";
const LIFETIME_MS: u64 = 8 * 3600 * 1000;
const MAX_PER_USER: usize = 10;

#[derive(Serialize, Deserialize)]
pub struct Session {
    issuer: String,
    /// The first is the user's subject.
    pub members: Vec<String>,
    pub csrf: String,
    expires_ms: u64,
    /// The result of the last change, for the next page.
    pub notice: Option<String>,
}

pub struct Sessions<'a> {
    pub(super) broker: &'a dyn Engine,
    /// The sessions of another issuer are not valid.
    pub(super) issuer: &'a str,
}

fn record_name(token: &str) -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(digest_of(token.as_bytes())))
}

impl Sessions<'_> {
    /// Returns the token for the cookie.
    pub async fn create(&self, members: &[String]) -> Result<String, Error> {
        self.remove_old(members.first()).await?;

        let token = random();
        let expires_ms = self.broker.now_ms() + LIFETIME_MS;
        let session = Session { issuer: self.issuer.into(), members: members.into(), csrf: random(), expires_ms, notice: None };
        self.write(record_name(&token), records::ABSENT, Some(&session)).await?;
        Ok(token)
    }

    /// Returns a valid session and the version of its record.
    pub async fn find(&self, token: &str) -> Result<Option<(Session, u64)>, Error> {
        let Some(found) = self.broker.get(Kind::System, &record_name(token)).await? else { return Ok(None) };
        let session: Session = record::decode(&found)?;
        Ok((session.issuer == self.issuer && session.expires_ms > self.broker.now_ms()).then_some((session, found.version)))
    }

    pub async fn set_notice(&self, token: &str, notice: Option<String>) -> Result<(), Error> {
        if let Some((session, version)) = self.find(token).await? {
            self.write(record_name(token), version, Some(&Session { notice, ..session })).await?;
        }
        Ok(())
    }

    pub async fn end(&self, token: &str) -> Result<(), Error> {
        while let Some((_, version)) = self.find(token).await? {
            self.write(record_name(token), version, None).await?;
        }
        Ok(())
    }

    /// Removes all expired sessions, and the oldest of `subject` to make room for one more.
    async fn remove_old(&self, subject: Option<&String>) -> Result<(), Error> {
        let mut own = Vec::new();
        let mut records = Pages::new(self.broker, Kind::System, PREFIX);
        while let Some(found) = records.next_record().await? {
            let Ok(session) = record::decode::<Session>(&found) else { continue };
            if session.expires_ms <= self.broker.now_ms() {
                self.write(found.name, found.version, None).await?;
            } else if session.members.first() == subject {
                own.push((Reverse(session.expires_ms), found.name, found.version));
            }
        }

        own.sort();
        for (_, name, version) in own.into_iter().skip(MAX_PER_USER - 1) {
            self.write(name, version, None).await?;
        }
        Ok(())
    }

    /// Does nothing if another request has changed the record.
    async fn write(&self, name: String, version: u64, session: Option<&Session>) -> Result<(), Error> {
        let body = session.map(record::encode).transpose()?;
        match self.broker.change(records::change(&name, version, body)).await {
            Ok(_) | Err(EngineError::Conflict(_) | EngineError::Gone) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::connector::rig::Rig;

    #[tokio::test]
    async fn sessions_expire_and_are_bounded_for_each_user() {
        let rig = Rig::new().await;
        let sessions = Sessions { broker: rig.broker.as_ref(), issuer: "a" };
        let stored = async || sessions.broker.list(Kind::System, PREFIX, "", 100).await.unwrap().len();

        let token = sessions.create(&["first".into()]).await.unwrap();
        for _ in 0..2 * MAX_PER_USER {
            sessions.create(&["second".into()]).await.unwrap();
        }
        assert_eq!(stored().await, MAX_PER_USER + 1);
        assert!(sessions.find(&token).await.unwrap().is_some());
        assert!(Sessions { issuer: "b", ..sessions }.find(&token).await.unwrap().is_none());

        rig.pass(Duration::from_millis(LIFETIME_MS));
        assert!(sessions.find(&token).await.unwrap().is_none());
        sessions.create(&["third".into()]).await.unwrap();
        assert_eq!(stored().await, 1);
    }
}
