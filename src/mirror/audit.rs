//! Asks a Landline node which messages of a backlog the other side may lack.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tonic::{Response, Status};

use super::{
    publish::{BACKOFF, TIMEOUT, is_refusal, is_transient, mark, routed, text},
    side::Side,
};
use crate::{
    api::proto::pubsub::{PublishRequest, PublishResponse, publisher_client::PublisherClient},
    model::migration::{AUDIT_HEADER, Audit, AuditPage, MIRROR_HEADER, Revision, ScheduleSummary},
};

/// How long a failing page is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(75);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Found(u64),
    /// Another service, such as Google's, which cannot publish to a single subscription.
    NotLandline,
    /// A release that can publish to a single subscription, but has no audit.
    Outdated,
}

impl Side {
    /// Reads the backlog page by page. No message leaves the node.
    pub async fn audit(&self, topic: &str, subscription: &str, audit: Audit) -> Result<Outcome, String> {
        self.audit_pages(topic, subscription, audit, |_| true).await
    }

    /// The schema revisions of the messages in a backlog, if the endpoint can report them.
    pub async fn revisions_in(&self, topic: &str, subscription: &str) -> Result<Option<BTreeSet<Revision>>, String> {
        let mut all = Some(BTreeSet::new());
        let collect = |page: &AuditPage| {
            match (&mut all, &page.revisions) {
                (Some(all), Some(revisions)) => all.extend(revisions.iter().cloned()),
                _ => all = None,
            }
            all.is_some()
        };
        let outcome = self.audit_pages(topic, subscription, Audit { until_ms: u64::MAX, ..Audit::default() }, collect).await?;
        Ok(all.filter(|_| matches!(outcome, Outcome::Found(_))))
    }

    /// `None` if the endpoint does not act on the labels for delay and pause.
    pub async fn schedule_of(&self, topic: &str, subscription: &str) -> Result<Option<ScheduleSummary>, String> {
        let mut schedule = None;
        let note = |page: &AuditPage| {
            schedule = page.schedule;
            false
        };
        self.audit_pages(topic, subscription, Audit::default(), note).await?;
        Ok(schedule)
    }

    /// `visit` returns whether to continue.
    async fn audit_pages(
        &self,
        topic: &str,
        subscription: &str,
        mut audit: Audit,
        mut visit: impl FnMut(&AuditPage) -> bool,
    ) -> Result<Outcome, String> {
        let mut found = 0;
        loop {
            let response = match self.audit_with_retries(topic, subscription, &audit).await {
                Ok(response) => response,
                Err(status) if is_refusal(&status) && !status.metadata().contains_key(MIRROR_HEADER) => {
                    return Ok(Outcome::NotLandline);
                }
                Err(status) => return Err(format!("{}: {}", self.locate(subscription), text(&status))),
            };
            let page: AuditPage = match response.metadata().get(AUDIT_HEADER) {
                Some(page) => serde_json::from_slice(page.as_bytes()).map_err(|error| format!("{AUDIT_HEADER}: {error}"))?,
                None if response.metadata().contains_key(MIRROR_HEADER) => return Ok(Outcome::Outdated),
                None => return Ok(Outcome::NotLandline),
            };
            found += page.found;
            let continues = visit(&page) && audit.from_ms < audit.until_ms;
            match page.next.filter(|_| continues) {
                Some(next) => audit.position = next,
                None => return Ok(Outcome::Found(found)),
            }
        }
    }

    async fn audit_with_retries(
        &self,
        topic: &str,
        subscription: &str,
        audit: &Audit,
    ) -> Result<Response<PublishResponse>, Status> {
        let (mut client, mut backoff, started) = (PublisherClient::new(self.connection.clone()), BACKOFF, Instant::now());
        loop {
            let mut request = routed(PublishRequest { topic: topic.to_owned(), messages: Vec::new() }, "topic", topic);
            mark(&mut request, Some(subscription))?;
            let header = serde_json::to_string(audit).ok().and_then(|text| text.parse().ok());
            request.metadata_mut().insert(AUDIT_HEADER, header.ok_or_else(|| Status::internal("cannot encode the audit"))?);
            let result = tokio::time::timeout(TIMEOUT, client.publish(request)).await;
            match result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response within a minute"))) {
                Err(status) if is_transient(&status) && started.elapsed() < RETRY_TIMEOUT => backoff.wait().await,
                result => return result,
            }
        }
    }
}
