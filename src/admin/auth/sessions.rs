//! The sessions of single sign-on. They are records in the broker, so they work on every node and survive a restart.
//!
//! A record is named by the digest of its cookie. It has the user's principals but no roles, so policy changes apply to it.

mod check;

use std::{cmp::Reverse, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use tokio_util::task::TaskTracker;

use self::check::{Check, MAX_INTERVAL_MS};
use super::operators::{digest_of, random};
use crate::{
    auth::{
        Profile,
        sign_on::{Identity, SignOn, Tokens},
    },
    broker::{Engine, EngineError, Kind, Record, engine::pages::Pages},
    connector::{
        ConnectorError,
        cluster::records::{self, CONSOLE_SESSIONS},
        record,
    },
};

const LIFETIME_MS: u64 = 8 * 3600 * 1000;
const MAX_PER_USER: usize = 10;
/// The expiry of a session that was ended. Its notice is the reason.
const ENDED: u64 = 0;

#[derive(Clone, Serialize, Deserialize)]
pub struct Session {
    issuer: String,
    /// The first is the user's subject.
    pub members: Vec<String>,
    pub csrf: String,
    expires_ms: u64,
    /// The result of the last change, for the next page.
    pub notice: Option<String>,
    #[serde(default)]
    pub profile: Profile,
    /// An older record can lack it.
    check: Option<Check>,
}

impl Session {
    pub fn subject(&self) -> &str {
        self.members.first().map_or("", String::as_str)
    }

    pub fn started_ms(&self) -> u64 {
        self.expires_ms.saturating_sub(LIFETIME_MS)
    }

    /// When the provider last confirmed the user.
    pub fn checked_ms(&self) -> u64 {
        self.check.as_ref().map_or(self.started_ms(), |check| check.passed_ms)
    }

    /// Why the latest check had no result.
    pub fn check_failure(&self) -> Option<&str> {
        self.check.as_ref()?.failure.as_deref()
    }

    /// Why the session is over, if it is.
    fn end_reason(&self, now_ms: u64) -> Option<&str> {
        if self.expires_ms == ENDED {
            return Some(self.notice.as_deref().unwrap_or_default());
        }
        let ends_ms = if self.check.is_some() { self.expires_ms } else { self.started_ms() + MAX_INTERVAL_MS };
        (ends_ms <= now_ms).then_some("it has expired")
    }

    /// Discards the tokens, and keeps the reason for the sign-in page.
    fn end(&mut self, reason: &str) {
        self.expires_ms = ENDED;
        self.notice = Some(reason.into());
        self.check = None;
    }
}

/// What a cookie is worth.
pub enum Resumed {
    Valid(Arc<Session>),
    /// With a sentence for the user.
    Rejected(String),
    Unknown,
}

#[derive(Clone)]
pub struct Sessions {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) sign_on: Arc<SignOn>,
    /// A node that stops must first store the refresh tokens that it has been given.
    pub(super) checks: TaskTracker,
}

/// The public ID of the session with this cookie.
pub fn id_of(token: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest_of(token.as_bytes()))
}

impl Sessions {
    /// Returns the token for the cookie. `replaced` is the browser's current one, whose forms may be open in other tabs.
    pub async fn create(&self, identity: Identity, tokens: &Tokens, replaced: Option<&str>) -> Result<String, ConnectorError> {
        let Identity { members, profile } = identity;
        let replaced = match replaced {
            Some(token) => {
                let old = self.read(&id_of(token)).await?;
                self.end(&id_of(token), "you have signed in again").await?;
                old.filter(|(old, _)| old.members.first() == members.first())
            }
            None => None,
        };
        self.remove_old(members.first()).await?;

        let token = random();
        let now_ms = self.broker.now_ms();
        let session = Session {
            issuer: self.sign_on.settings.issuer.clone(),
            members,
            csrf: replaced.map_or_else(random, |(old, _)| old.csrf),
            expires_ms: now_ms + LIFETIME_MS,
            notice: None,
            profile,
            check: Some(Check::passed(&token, tokens, now_ms)?),
        };
        self.write(&id_of(&token), records::ABSENT, &session).await?;
        Ok(token)
    }

    /// The sessions that have not expired, with their IDs, newest first.
    pub async fn list(&self) -> Result<Vec<(String, Session)>, ConnectorError> {
        let mut sessions = Vec::new();
        let mut records = Pages::new(self.broker.as_ref(), Kind::System, CONSOLE_SESSIONS);
        while let Some(found) = records.next_record().await? {
            let session = self.decode(&found).ok().flatten().filter(|session| session.end_reason(self.broker.now_ms()).is_none());
            sessions.extend(session.map(|session| (found.name[CONSOLE_SESSIONS.len()..].to_owned(), session)));
        }

        sessions.sort_by_key(|(_, session)| Reverse(session.expires_ms));
        Ok(sessions)
    }

    pub async fn set_notice(&self, token: &str, notice: Option<String>) -> Result<(), ConnectorError> {
        self.update(&id_of(token), |session| session.notice.clone_from(&notice)).await.map(drop)
    }

    /// Returns the session, unless it had already ended. `reason` completes "Your session has ended:".
    pub async fn end(&self, id: &str, reason: &str) -> Result<Option<Session>, ConnectorError> {
        if URL_SAFE_NO_PAD.decode(id).is_err() {
            return Ok(None);
        }
        self.update(id, |session| session.end(reason)).await
    }

    /// Changes a session unless it has ended, and returns the result.
    async fn update(&self, id: &str, change: impl Fn(&mut Session)) -> Result<Option<Session>, ConnectorError> {
        while let Some((mut session, version)) = self.read(id).await?
            && session.expires_ms > self.broker.now_ms()
        {
            change(&mut session);
            if self.write(id, version, &session).await? {
                return Ok(Some(session));
            }
        }
        Ok(None)
    }

    /// Removes all expired sessions, and the oldest of `subject` to make room for one more.
    async fn remove_old(&self, subject: Option<&String>) -> Result<(), ConnectorError> {
        let broker = self.broker.as_ref();
        let mut own = Vec::new();
        let mut records = Pages::new(broker, Kind::System, CONSOLE_SESSIONS);
        while let Some(found) = records.next_record().await? {
            let Ok(session) = record::decode::<Session>(&found) else { continue };
            if session.expires_ms <= broker.now_ms() {
                records::delete(broker, &found.name, found.version).await;
            } else if session.members.first() == subject {
                own.push((Reverse(session.expires_ms), found.name, found.version));
            }
        }

        own.sort();
        for (_, name, version) in own.into_iter().skip(MAX_PER_USER - 1) {
            records::delete(broker, &name, version).await;
        }
        Ok(())
    }

    /// Returns a session and the version of its record.
    async fn read(&self, id: &str) -> Result<Option<(Session, u64)>, ConnectorError> {
        let Some(found) = self.broker.get(Kind::System, &format!("{CONSOLE_SESSIONS}{id}")).await? else { return Ok(None) };
        Ok(self.decode(&found)?.map(|session| (session, found.version)))
    }

    /// The sessions of another issuer are not valid.
    fn decode(&self, found: &Record) -> Result<Option<Session>, ConnectorError> {
        let session: Session = record::decode(found)?;
        Ok((session.issuer == self.sign_on.settings.issuer).then_some(session))
    }

    /// Returns false if another request has changed the record.
    async fn write(&self, id: &str, version: u64, session: &Session) -> Result<bool, ConnectorError> {
        let body = record::encode(session)?;
        match records::write(self.broker.as_ref(), &format!("{CONSOLE_SESSIONS}{id}"), version, body).await {
            Ok(_) => Ok(true),
            Err(EngineError::Conflict(_) | EngineError::Gone) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::{check::GRACE_MS, *};
    use crate::{
        auth::{AuthConfig, Authenticator, sign_on::SignOnSettings},
        connector::rig::Rig,
    };

    /// No issuer is trusted, so every check fails as if the provider were down.
    fn sessions(rig: &Rig, issuer: &str) -> Sessions {
        let settings = SignOnSettings { issuer: issuer.into(), console_url: "https://console.test".into(), ..Default::default() };
        let authenticator = Arc::new(Authenticator::new(&AuthConfig::default(), "").unwrap());
        let sign_on = Arc::new(SignOn::new(settings, authenticator).unwrap());
        Sessions { broker: rig.broker.clone(), sign_on, checks: TaskTracker::new() }
    }

    async fn sign_in(sessions: &Sessions, subject: &str) -> String {
        let identity = Identity { members: vec![subject.into()], profile: Profile::default() };
        sessions.create(identity, &Tokens::default(), None).await.unwrap()
    }

    async fn state(sessions: &Sessions, token: &str) -> String {
        match sessions.resume(token).await.unwrap() {
            Resumed::Valid(session) => session.check_failure().map_or("valid", |_| "in grace").into(),
            Resumed::Rejected(why) => why,
            Resumed::Unknown => "unknown".into(),
        }
    }

    #[tokio::test]
    async fn sessions_expire_and_are_bounded_for_each_user() {
        let rig = Rig::new().await;
        let (sessions, foreign) = (sessions(&rig, "a"), sessions(&rig, "b"));
        let stored = async || sessions.broker.list(Kind::System, CONSOLE_SESSIONS, "", 100).await.unwrap().len();

        let token = sign_in(&sessions, "first").await;
        for _ in 0..2 * MAX_PER_USER {
            sign_in(&sessions, "second").await;
        }
        assert_eq!(stored().await, MAX_PER_USER + 1);
        assert_eq!(state(&sessions, &token).await, "valid");
        assert_eq!(state(&foreign, &token).await, "unknown");

        rig.pass(Duration::from_millis(LIFETIME_MS));
        assert!(state(&sessions, &token).await.contains("expired"));
        sign_in(&sessions, "third").await;
        assert_eq!(stored().await, 1);
    }

    #[tokio::test]
    async fn the_grace_period_begins_when_a_check_is_due() {
        let rig = Rig::new().await;
        let sessions = sessions(&rig, "a");
        let active = sign_in(&sessions, "active").await;
        let idle = sign_in(&sessions, "idle").await;

        for (ms, expected) in [(MAX_INTERVAL_MS - 1, "valid"), (1, "in grace"), (GRACE_MS - 1, "in grace")] {
            rig.pass(Duration::from_millis(ms));
            assert_eq!(state(&sessions, &active).await, expected);
        }

        rig.pass(Duration::from_millis(1));
        for token in [active, idle] {
            assert!(state(&sessions, &token).await.contains("the issuer is not trusted"));
        }
        assert_eq!(sessions.list().await.unwrap().len(), 2, "they continue when the provider returns");
    }

    #[tokio::test]
    async fn a_session_of_release_0_6_lasts_until_its_first_check() {
        let rig = Rig::new().await;
        let sessions = sessions(&rig, "a");
        let expires_ms = sessions.broker.now_ms() + LIFETIME_MS;
        let stored = json!({"issuer": "a", "members": ["ann"], "csrf": "c", "expires_ms": expires_ms, "notice": null});
        let name = format!("{CONSOLE_SESSIONS}{}", id_of("cookie"));
        records::write(sessions.broker.as_ref(), &name, records::ABSENT, record::encode(&stored).unwrap()).await.unwrap();

        assert_eq!(state(&sessions, "cookie").await, "valid");
        rig.pass(Duration::from_millis(MAX_INTERVAL_MS));
        assert!(state(&sessions, "cookie").await.contains("expired"));
        assert!(sessions.list().await.unwrap().is_empty());
    }
}
