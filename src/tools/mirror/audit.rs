//! Asks a Landline node which messages of a backlog the other side may lack.
//!
//! Each function returns `None` for another service, such as Google's, which cannot examine a backlog in place.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tonic::{Status, metadata::MetadataMap};

use super::{
    error::{Error, Result},
    grpc::{BACKOFF, is_rejection, is_transient, mark, routed, with_timeout},
    release::is_landline,
    side::Side,
};
use crate::{
    api::proto::pubsub::{PublishRequest, publisher_client::PublisherClient},
    model::migration::{AUDIT_HEADER, Audit, AuditPage, Revision, ScheduleSummary},
    tools::client::Connection,
};

/// How long a failing page is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(75);

impl Side {
    /// Counts the messages that the audit finds. No message leaves the node.
    pub async fn audit(&self, topic: &str, subscription: &str, audit: Audit) -> Result<Option<u64>> {
        let mut found = 0;
        let is_landline = self.audit_pages(topic, subscription, audit, |page| found += page.found).await?;
        Ok(is_landline.then_some(found))
    }

    /// The schema revisions of the messages in a backlog.
    pub async fn revisions_in(&self, topic: &str, subscription: &str) -> Result<Option<BTreeSet<Revision>>> {
        let mut all = Some(BTreeSet::new());
        let collect = |page: AuditPage| match (&mut all, page.revisions) {
            (Some(all), Some(revisions)) => all.extend(revisions),
            _ => all = None,
        };

        let whole_backlog = Audit { until_ms: u64::MAX, ..Audit::default() };
        let is_landline = self.audit_pages(topic, subscription, whole_backlog, collect).await?;
        Ok(all.filter(|_| is_landline))
    }

    /// How much of a backlog waits for its delivery time.
    pub async fn schedule_of(&self, topic: &str, subscription: &str) -> Result<Option<ScheduleSummary>> {
        let page = self.audit_page(topic, subscription, Audit::default()).await?;
        Ok(page.and_then(|page| page.schedule))
    }

    /// Returns false for another service.
    async fn audit_pages(
        &self,
        topic: &str,
        subscription: &str,
        mut audit: Audit,
        mut visit: impl FnMut(AuditPage),
    ) -> Result<bool> {
        while let Some(page) = self.audit_page(topic, subscription, audit).await? {
            let next = page.next;
            visit(page);

            match next {
                Some(position) if audit.from_ms < audit.until_ms => audit.position = position,
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    async fn audit_page(&self, topic: &str, subscription: &str, audit: Audit) -> Result<Option<AuditPage>> {
        let headers = match probe_with_retries(&self.api.connection, topic, Some((subscription, audit))).await {
            Ok(headers) => headers,
            Err(status) if is_rejection(&status) && !is_landline(status.metadata()) => return Ok(None),
            Err(status) => return Err(Error::grpc(&self.locate(subscription), status)),
        };

        match page_in(&headers)? {
            None if is_landline(&headers) => Err(Error::UnsupportedRelease(self.locate(subscription))),
            page => Ok(page),
        }
    }
}

fn page_in(headers: &MetadataMap) -> Result<Option<AuditPage>> {
    let page = headers.get(AUDIT_HEADER).map(|page| serde_json::from_slice(page.as_bytes()));
    page.transpose().map_err(Error::InvalidAuditPage)
}

/// Sends a mirrored publish without messages, optionally with an audit of a subscription. Returns the headers of the response.
pub(super) async fn probe(connection: &Connection, topic: &str, audit: Option<(&str, Audit)>) -> Result<MetadataMap, Status> {
    let mut request = routed(PublishRequest { topic: topic.to_owned(), messages: Vec::new() }, "topic", topic);
    mark(&mut request, audit.map(|(subscription, _)| subscription))?;
    if let Some((_, audit)) = audit {
        let header = serde_json::to_string(&audit).ok().and_then(|text| text.parse().ok());
        request.metadata_mut().insert(AUDIT_HEADER, header.ok_or_else(|| Status::internal("cannot encode the audit"))?);
    }

    let response = with_timeout(PublisherClient::new(connection.clone()).publish(request)).await?;
    Ok(response.into_parts().0)
}

async fn probe_with_retries(connection: &Connection, topic: &str, audit: Option<(&str, Audit)>) -> Result<MetadataMap, Status> {
    let started = Instant::now();
    let mut backoff = BACKOFF;
    loop {
        match Box::pin(probe(connection, topic, audit)).await {
            Err(status) if is_transient(&status) && started.elapsed() < RETRY_TIMEOUT => backoff.wait().await,
            result => return result,
        }
    }
}
