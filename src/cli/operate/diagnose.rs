//! `landline diagnose`.

mod examined;
mod storage;

use std::{pin::pin, time::Duration};

use clap::Args;
use futures::future::maybe_done;
use http::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::json;

use self::examined::Examined;
use super::{
    AdminClient, AdminError, AdminOptions, Conclusion, DefaultProject, Operation, OperationError, Verbatim, escape, print,
    resource_path,
};
use crate::{
    admin::responses::{Finding, Installation, Problem, Quota, Storage, SubscriptionDiagnosis, Survey, TopicDiagnosis},
    connector::{
        diagnosis::{causes, installation::NodeFinding, status::State},
        observer::activity::{Consumer, ConsumerKind},
    },
    model::text::count,
};

const MAX_LISTED_CONSUMERS: usize = 20;
/// How much longer the subscriptions are waited for, once the broker is known to be unavailable.
const WAIT_WITHOUT_BROKER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct Diagnose {
    /// A subscription or a topic: its ID, PROJECT/ID or full name. Without it, the whole installation is checked
    #[arg(value_name = "NAME")]
    name: Option<String>,

    #[command(flatten)]
    project: DefaultProject,

    /// List the largest holders of storage, even if space is not short. Without NAME, examine no subscription
    #[arg(long)]
    storage: bool,

    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Operation for Diagnose {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (self.name.as_deref(), &self.admin)
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let path = self.path()?;
        let mut examine = pin!(maybe_done(self.examine(client, &path)));

        let mut check = pin!(self.installation(client));
        let Installation { findings: installation, declared } = tokio::select! {
            findings = &mut check => findings,
            () = &mut examine => check.await,
        };

        let has_failed = installation.iter().any(|finding| finding.parsed.severity == State::Error);
        if installation.iter().any(|finding| finding.parsed.cause == causes::BROKER_UNAVAILABLE.name) {
            let _ = tokio::time::timeout(WAIT_WITHOUT_BROKER, &mut examine).await;
        } else {
            examine.as_mut().await;
        }

        let unexamined = |reason: String| Verbatim { json: json!({"unexamined": reason}), parsed: Examined::Nothing(reason) };
        let Verbatim { parsed: examined, mut json } = match examine.take_output() {
            Some(Ok(result)) => result,
            Some(Err(error)) if !has_failed || error.status.is_some_and(|status| status.is_client_error()) => {
                return Err(error.into());
            }
            Some(Err(error)) => unexamined(error.message),
            None => unexamined("The broker did not respond.".into()),
        };
        json["installation"] = installation.iter().map(|finding| finding.json.clone()).collect();
        if !declared.is_empty() {
            json["declared"] = json!(declared);
        }

        let is_healthy = !has_failed && !examined.has_problem();
        let installation = installation.into_iter().map(|finding| finding.parsed).collect();
        print(&if self.json { vec![json.to_string()] } else { self.render(installation, &declared, examined, is_healthy) })?;
        Ok(if is_healthy { Conclusion::Success } else { Conclusion::ProblemFound })
    }
}

impl Diagnose {
    /// The API path of what is examined. A short name is first taken for a subscription's.
    fn path(&self) -> Result<String, OperationError> {
        let Some(name) = &self.name else { return Ok("/api/v1".into()) };
        let is_topic = name.starts_with("projects/") && name.split('/').nth(2) == Some("topics");

        resource_path(&self.project.qualify(name), if is_topic { "topics" } else { "subscriptions" })
    }

    /// Examining thousands of subscriptions takes far longer than listing the holders.
    fn is_list_only(&self) -> bool {
        self.storage && self.name.is_none()
    }

    async fn examine(&self, client: &AdminClient, path: &str) -> Result<Verbatim<Examined>, AdminError> {
        let project = path.split('/').nth(4).map(str::to_owned).or_else(|| self.project.given().map(escape));
        let storage_path = format!("/api/v1/storage{}", project.map(|project| format!("?project={project}")).unwrap_or_default());
        if self.is_list_only() {
            return Ok(get(client, &storage_path).await?.map(Examined::Storage));
        }

        let topic_path = self.name.as_ref().and_then(|name| resource_path(&self.project.qualify(name), "topics").ok());
        let may_be_topic = |error: &AdminError| matches!(error.status, Some(StatusCode::NOT_FOUND | StatusCode::FORBIDDEN));
        let mut result = match (diagnosis(client, path).await, topic_path) {
            (Err(error), Some(topic_path)) if may_be_topic(&error) && topic_path != path => {
                diagnosis(client, &topic_path).await.map_err(|_| error)?
            }
            (result, _) => result?,
        };

        if self.storage {
            let mut list: Verbatim<Storage> = get(client, &storage_path).await?;
            result.json["storage"] = list.json["storage"].take();
            if let Some(storage) = result.parsed.storage_mut() {
                *storage = list.parsed.storage;
            }
        }
        Ok(result)
    }

    /// The findings about the broker and the nodes. For one subscription, only those that can affect it.
    async fn installation(&self, client: &AdminClient) -> Installation<Verbatim<NodeFinding>> {
        match get::<Installation<Verbatim<NodeFinding>>>(client, "/api/v1/installation").await {
            Ok(response) => {
                let applies = |finding: &Verbatim<NodeFinding>| self.name.is_none() || finding.parsed.affects_clients;
                let Installation { findings, declared } = response.parsed;
                let declared = if self.name.is_none() { declared } else { Vec::new() };
                Installation { findings: findings.into_iter().filter(applies).collect(), declared }
            }
            Err(error) => {
                let summary = "The broker and the nodes could not be examined.";
                let finding = NodeFinding::new(causes::NODE_NOT_EXAMINED, State::Unknown, summary, vec![error.message]);
                Installation { findings: vec![Verbatim { json: json!(finding), parsed: finding }], declared: Vec::new() }
            }
        }
    }

    fn render(
        &self,
        installation: Vec<NodeFinding>,
        declared: &[String],
        mut examined: Examined,
        is_healthy: bool,
    ) -> Vec<String> {
        let is_complete = examined.is_complete() && installation.iter().all(|finding| finding.severity != State::Unknown);
        let [errors, warnings] = [State::Error, State::Warning]
            .map(|severity| installation.iter().filter(|finding| finding.severity == severity).count() as u64);
        let mut lines = Vec::new();
        for finding in installation {
            lines.extend(explain(&finding.into()));
            lines.push(String::new());
        }

        match &examined {
            Examined::Nothing(reason) => {
                let subject = if self.name.is_some() { "the subscription" } else { "the subscriptions" };
                lines.push(format!("The state of {subject} is unknown: {reason}"));
                return lines;
            }
            Examined::All(Survey { may_list: false, .. }) | Examined::Storage(Storage { may_list: false, .. }) => {
                lines.push("You may not list the subscriptions of any project, so their state and storage are unknown.".into());
                lines.push("Ask someone who has roles/pubsub.viewer on the project to run this command.".into());
                return lines;
            }
            Examined::All(survey) => lines.extend(render_all(survey)),
            Examined::Subscription(diagnosis) => lines.extend(render(diagnosis)),
            Examined::Topic(diagnosis) => lines.extend(render_topic(diagnosis)),
            Examined::Storage(_) => {}
        }
        lines.extend((is_healthy && self.name.is_some()).then(String::new));

        let has_quota_advice = examined.quotas().iter().any(|quota| quota.state != State::Ok);
        let verdict = if errors + warnings > 0 {
            Some(format!("The broker and the nodes have {} and {}.", count(errors, "error"), count(warnings, "warning")))
        } else if !is_healthy || has_quota_advice || self.is_list_only() {
            None
        } else if !is_complete {
            Some("No problem was found, but the state of what could not be examined is unknown.".into())
        } else {
            Some(if declared.is_empty() { "No problems found." } else { "What could be verified has no problem." }.into())
        };
        let unverified = (!declared.is_empty()).then(|| format!("Only declared, not verified: {}.", declared.join("; ")));
        lines.extend(verdict.into_iter().chain(unverified).reduce(|verdict, unverified| format!("{verdict} {unverified}")));

        let projects = examined.storage_mut().map(std::mem::take).unwrap_or_default();
        lines.extend(projects.iter().flat_map(storage::holders));
        if self.storage && projects.is_empty() {
            let scope =
                self.project.given().map_or("the projects that you may see".into(), |project| format!("project {project}"));
            lines.push(format!("No backlog, retention, snapshot or undo holds a message in {scope}."));
        }
        lines
    }
}

async fn get<T: DeserializeOwned>(client: &AdminClient, path: &str) -> Result<Verbatim<T>, AdminError> {
    client.json(client.request(Method::GET, path)).await
}

/// The diagnosis of the topic, the subscription or the installation that has this API path.
async fn diagnosis(client: &AdminClient, path: &str) -> Result<Verbatim<Examined>, AdminError> {
    let route = format!("{path}/diagnosis");
    Ok(match path.split('/').nth(3) {
        Some("topics") => get(client, &route).await?.map(Examined::Topic),
        Some(_) => get(client, &route).await?.map(Examined::Subscription),
        None => get(client, &route).await?.map(Examined::All),
    })
}

fn render_all(survey: &Survey) -> Vec<String> {
    let (subscriptions, mut lines) = (&survey.subscriptions, Vec::new());
    for entry in &survey.topics {
        lines.push(entry.topic.clone());
        lines.extend(entry.findings.iter().flat_map(explain).map(|line| format!("  {line}")));
        lines.push(String::new());
    }
    for entry in subscriptions {
        let backlog = entry.backlog_messages.map_or_else(|| "unknown".into(), |messages| messages.to_string());
        lines.push(format!("{} (backlog: {backlog}, consumers: {})", entry.subscription, entry.consumer_count));
        lines.extend(entry.findings.iter().map(|problem| format!("  {}", headline(problem))));
        lines.push(String::new());
    }
    lines.extend(quota_warnings(&survey.quotas));
    for node in survey.nodes.iter().filter(|node| node.consumer_count.is_none()) {
        let reason = node.version.as_ref().map_or_else(|| "did not reply".into(), |version| format!("runs release {version}"));
        lines.push(format!("Node {} {reason}, so its consumers and errors may be missing.", node.id));
    }
    if survey.incomplete != 0 {
        lines.push(format!("Subscriptions whose messages could not be examined: {}.", survey.incomplete));
    }
    let errors = subscriptions.iter().filter(|entry| entry.state == State::Error).count();
    let warnings = subscriptions.len() - errors;
    lines.push(format!("Subscriptions checked: {}. In error: {errors}. With warnings: {warnings}.", survey.checked));
    if !subscriptions.is_empty() {
        lines.push("Run `landline diagnose SUBSCRIPTION` for the evidence and the remedy.".into());
    } else if survey.quotas.iter().any(|quota| quota.state != State::Ok) {
        lines.push("Reduce the usage, or raise the limit under `quotas` in AUTH_POLICY_FILE.".into());
    }
    lines
}

fn quota_warnings(quotas: &[Quota]) -> impl Iterator<Item = String> {
    let quotas = quotas.iter().filter(|quota| quota.state != State::Ok);
    quotas.map(|quota| format!("{} quota: {}", quota.state.label().to_uppercase(), quota.summary))
}

fn render_topic(diagnosis: &TopicDiagnosis) -> Vec<String> {
    let mut lines = vec![format!("Topic:  {}", diagnosis.topic)];
    lines.extend(storage::expiry(diagnosis.expiry.as_ref()));

    let findings = diagnosis.findings.iter().map(explain);
    for explanation in findings.chain(quota_warnings(&diagnosis.quotas).map(|line| vec![line])) {
        lines.push(String::new());
        lines.extend(explanation);
    }
    lines
}

/// A finding with its evidence and its remedy.
fn explain(finding: &Finding) -> Vec<String> {
    let mut lines = vec![headline(&finding.problem)];
    lines.extend(finding.evidence.iter().map(|evidence| format!("  - {evidence}")));
    lines.push(format!("  Remedy: {}", finding.problem.remedy));
    lines
}

fn headline(problem: &Problem) -> String {
    format!("{} {}: {}", problem.severity.to_uppercase(), problem.cause, problem.summary)
}

fn render(diagnosis: &SubscriptionDiagnosis) -> Vec<String> {
    let SubscriptionDiagnosis { backlog, consumers, findings, .. } = diagnosis;
    let mut lines = vec![
        format!("Subscription: {}", diagnosis.subscription),
        format!(
            "Backlog:      {} unacknowledged, {} in flight, {} in backoff, oldest {} s",
            backlog.messages, backlog.in_flight, backlog.in_backoff, backlog.oldest_age_seconds
        ),
        format!("Nodes:        {}", diagnosis.nodes.join(", ")),
    ];
    if let unread @ 1.. = consumers.iter().map(|consumer| consumer.unread_messages).sum::<u64>() {
        lines.insert(2, format!("Unread:       {unread} in flight, waiting for subscribers that are busy with other messages"));
    }
    if backlog.scheduled > 0 {
        lines.insert(2, format!("Scheduled:    {} waiting for their delivery time", backlog.scheduled));
    }
    for node in &diagnosis.unreachable_nodes {
        lines.push(format!("  Node {node} did not reply, so its consumers and errors are missing."));
    }
    lines.push(format!("Consumers:    {}", consumers.len()));
    lines.extend(consumers.iter().take(MAX_LISTED_CONSUMERS).map(consumer));
    if consumers.len() > MAX_LISTED_CONSUMERS {
        lines.push("  Use --json to list them all.".into());
    }
    for finding in findings {
        lines.push(String::new());
        lines.extend(explain(finding));
    }
    lines
}

fn consumer(consumer: &Consumer) -> String {
    let principal = consumer.principal.as_ref().map(|principal| format!(" by {principal}")).unwrap_or_default();
    let line = format!("  {}{principal} on node {}", consumer.kind, consumer.node);
    if consumer.kind != ConsumerKind::StreamingPull {
        return line;
    }
    let (outstanding, limit) = (consumer.outstanding_messages, consumer.max_outstanding_messages);
    let unread = match consumer.unread_messages {
        0 => String::new(),
        unread => format!(", {unread} unread"),
    };
    let library = match consumer.library.as_str() {
        "" => String::new(),
        library => format!(", library {library}"),
    };
    format!(
        "{line} from {}, client {}{library}, {outstanding} of {limit} outstanding{unread}",
        consumer.address,
        json!(consumer.client_id)
    )
}
