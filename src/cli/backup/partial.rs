//! `landline restore --only`.

mod plan;

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, StatusCode};
use indicatif::ProgressBar;
use serde::de::DeserializeOwned;

use self::plan::Plan;
use super::{Restore, input::Input, progress, runtime};
use crate::{
    cli::admin_client::{AdminClient, AdminError},
    connector::{
        publish::Recipient,
        resources::{archived::Archived, checkpoints::Claim},
    },
    model::access::AccessPolicy,
    recovery::{
        Error,
        partial::{
            Batches, Contents, Entry, SharedMessages,
            protocol::{self, Needs, Step},
        },
    },
    settings::Config,
    util::{retry::Backoff, task},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const THROTTLED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
const THROTTLED_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn restore(only: &str, options: &Restore, settings: &Config) -> Result<(), Error> {
    let input = Input::open(options)?;
    if input.length.is_none() {
        return Err(Error::Rejected("--only reads the archive twice, so it cannot read a pipe; name a file".into()));
    }

    let runtime = runtime()?;
    let node = task::block_on(&runtime, Node::connect(options, settings))?;

    let bar = progress("Verifying", input.length);
    let contents = task::block_on(&runtime, Contents::read(input.read(&bar)?, only, options.rename.as_deref(), options.paused));
    bar.finish_and_clear();
    let contents = contents?;

    let mut plan = task::block_on(&runtime, Plan::new(&node, &contents, options))?;
    plan.print();
    let needs = task::block_on(&runtime, needs(&plan, &input))?;
    plan.check(options, task::block_on(&runtime, node.call(Step::Check(needs)))?)?;
    if options.dry_run {
        eprintln!("Would restore {plan}");
        return Ok(());
    }

    task::block_on(&runtime, apply(&node, &mut plan, &input))
        .map_err(|error| Error::Rejected(format!("{error}\nThe restore is incomplete. Run the same command to continue it.")))?;

    eprintln!("Restored {plan}");
    Ok(())
}

/// Starts a pass over the messages that remain to be restored.
async fn remaining(plan: &Plan<'_>, input: &Input) -> Result<Batches, Error> {
    // A download blocks on a runtime of its own.
    let archive = tokio::task::block_in_place(|| input.read(&ProgressBar::hidden()))?;
    Batches::open(archive, plan.wanted()).await
}

async fn needs(plan: &Plan<'_>, input: &Input) -> Result<Needs, Error> {
    let mut needs = Needs::default();
    for entry in plan.missing() {
        let (counts, project) = match &entry.resource {
            Archived::Schema(_) => continue,
            Archived::Topic(stored) => (&mut needs.topics, stored.topic.name.project()),
            Archived::Subscription(stored) => (&mut needs.subscriptions, stored.subscription.name.project()),
        };
        *counts.entry(project.to_owned()).or_default() += 1;
    }

    let contents = plan.contents;
    let totals = match plan.messages() {
        0 => Default::default(),
        all if all == contents.entries.values().map(|entry| entry.messages).sum::<u64>() => contents.totals.clone(),
        _ => remaining(plan, input).await?.measure().await?.0,
    };
    needs.loads = totals.loads.into_iter().map(|(topic, load)| (contents.selection.renamed(&topic), load)).collect();
    needs.bytes = totals.bytes.into_iter().map(|(project, added)| (contents.selection.renamed_project(project), added)).collect();
    Ok(needs)
}

async fn apply(node: &Node, plan: &mut Plan<'_>, input: &Input) -> Result<(), Error> {
    // A new subscription can have a backlog immediately, and a survivor no longer looks like one once its topic exists. The next
    // run must know both if this one is interrupted.
    let run = plan.contents.run_id();
    node.call::<Claim>(Step::Claim { run, targets: 0, planned: plan.progress(true) }).await?;

    for entry in plan.missing() {
        let name = entry.resource.name();
        let incarnation = node.create(entry, plan.policy(entry), plan.former_incarnation(name)).await?;
        plan.incarnations.insert(name, incarnation);
    }
    for topic in plan.topics() {
        node.call::<()>(Step::Complete(topic.clone())).await?;
    }

    let mut claim: Claim = node.call(Step::Claim { run, targets: 0, planned: plan.progress(false) }).await?;
    plan.restored.clone_from(&claim.checkpoint.progress.restored);
    if plan.messages() > 0 {
        claim = send_messages(node, plan, claim, remaining(plan, input).await?).await?;
    }

    // Not a failure: if only the response was lost, another run would restore everything again.
    if let Err(error) = node.call::<()>(Step::Finish(claim)).await {
        eprintln!("warning: every message is restored, but the checkpoint may remain until it expires: {error}");
    }
    Ok(())
}

async fn send_messages(node: &Node, plan: &Plan<'_>, mut claim: Claim, mut batches: Batches) -> Result<Claim, Error> {
    let total = plan.messages();
    let mut sent = 0;
    let mut reported = Instant::now();

    while sent < total {
        let batch = batches.next().await?.ok_or_else(|| Error::Corrupt("it changed during the restore".into()))?;
        let SharedMessages { messages, recipients, .. } = batch;
        sent += recipients.values().map(|indexes| indexes.len() as u64).sum::<u64>();

        let recipients = recipients.into_iter().map(|(archived, indexes)| {
            let name = plan.contents.targets[&archived].clone();
            let incarnation = plan.incarnations[name.as_str()];
            (Recipient { name, indexes }, incarnation)
        });
        claim = node.send(&Step::Store { claim, recipients: recipients.collect() }, &messages).await?;

        if reported.elapsed() >= REPORT_INTERVAL {
            eprintln!("{sent} of {total} messages");
            reported = Instant::now();
        }
    }
    Ok(claim)
}

struct Node(AdminClient);

impl Node {
    /// Tests the address and the credentials, because reading the archive can take long.
    async fn connect(options: &Restore, settings: &Config) -> Result<Self, Error> {
        let settings = options.admin.endpoint.follow_environment(settings).await?;
        let node = Self(AdminClient::new(&options.admin, &settings).await?);

        node.send::<Vec<String>>(&Step::Check(Needs::default()), &[]).await?;
        Ok(node)
    }

    async fn call<T: DeserializeOwned>(&self, step: Step<&Archived>) -> Result<T, Error> {
        Ok(self.send(&step, &[]).await?)
    }

    /// Waits while the project is over its request rate.
    async fn create(&self, entry: &Entry, policy: Option<AccessPolicy>, former: Option<u64>) -> Result<u64, Error> {
        let step = Step::Create { resource: &entry.resource, policy, former };
        let deadline = Instant::now() + THROTTLED_TIMEOUT;
        let mut backoff = THROTTLED_BACKOFF;
        loop {
            match self.send(&step, &[]).await {
                Err(error) if error.status == Some(StatusCode::TOO_MANY_REQUESTS) && Instant::now() < deadline => {
                    backoff.wait().await;
                }
                result => return Ok(result?),
            }
        }
    }

    async fn send<T: DeserializeOwned>(&self, step: &Step<&Archived>, messages: &[Bytes]) -> Result<T, AdminError> {
        let body = protocol::encode(step, messages).map_err(|error| AdminError { status: None, message: error.to_string() })?;
        let response = self.0.json(self.0.request(Method::POST, "/api/v1/restore").body(body)).await;

        response.map_err(|error| match step {
            Step::Inspect(resource) | Step::Create { resource, .. } => {
                AdminError { message: format!("{}: {error}", resource.name()), ..error }
            }
            _ => error,
        })
    }
}

impl From<AdminError> for Error {
    fn from(error: AdminError) -> Self {
        Self::Rejected(error.message)
    }
}
