//! BigQuery subscriptions. A batch is one transaction. If PostgreSQL rejects it, it is split until its rows can be inserted one by
//! one.

pub(super) mod blame;
mod conversion;
pub(super) mod database;
mod layout;
mod table;
mod value;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use rand::seq::IteratorRandom;

use self::{
    blame::{Evidence, History, Obstacle, Rejection},
    database::{Database, Ending, MAX_SEPARATE_ROWS},
    layout::{Layout, Row},
    table::Table,
};
use super::{
    CHECK_TIMEOUT, Job, WRITE_TIMEOUT,
    outcomes::{Outcome, Outcomes},
};
use crate::{
    broker::Leased,
    connector::schemas::export::{SchemaLookup, TopicSchema},
    model::{
        EncodedMessage,
        export::{BigQuery, Fault, FaultKind},
    },
};

/// Rows can be much larger than their messages. Those beyond this size wait for the next transaction.
const MAX_ENCODED_BYTES: usize = 12 << 20;
/// After this many rejections and no success, the rest of a batch is inserted only if the table is not to blame.
const MAX_BLIND_REJECTIONS: usize = 4 * MAX_SEPARATE_ROWS;

/// Reads the table's columns. This is done for every batch, so a message is never judged by an outdated table.
async fn describe(job: Job<'_>, config: &BigQuery, history: &mut History) -> Result<(Arc<Database>, Arc<Table>), Fault> {
    let database = job.exports.mapping.read().dataset(config, job.subscription.name.project())?;
    let table = Arc::new(job.within(CHECK_TIMEOUT, database.describe(config.dataset_and_table().unwrap_or_default().1)).await?);
    history.saw(&table);
    Ok((database, table))
}

pub(super) async fn check(job: Job<'_>, config: &BigQuery, history: &mut History, is_new: bool) -> Result<(), Fault> {
    let (database, table) = describe(job, config, history).await?;
    if is_new && let Some(objection) = database.findings().objection {
        return Err(FaultKind::NotDurable.because(objection));
    }
    if config.use_topic_schema && matches!(job.find_schema(&[]).await?, SchemaLookup::TopicDeleted) {
        return Ok(());
    }
    let (schema, config, columns) = (job.topic_schema(config.use_topic_schema, &[]).await?, config.clone(), table.clone());
    let unfilled = job.encode(move || Ok(Layout::new(&config, &columns, schema.as_ref(), "")?.unfilled())).await?;
    database.check_permissions(&table, &unfilled).await
}

/// What a batch showed about the table.
#[derive(Default)]
pub(super) struct Report {
    pub has_accepted: bool,
    /// Why the messages that are still pending were not written, if the table may be to blame.
    pub suspicion: Option<Fault>,
}

/// Writes the messages after the first `held`, which were rejected before and only block their ordering keys.
pub(super) async fn write(
    job: Job<'_>,
    config: &BigQuery,
    history: &mut History,
    messages: &[Leased],
    held: usize,
    outcomes: &mut Outcomes,
) -> Result<Report, Fault> {
    let (database, table) = describe(job, config, history).await?;
    let schema = job.topic_schema(config.use_topic_schema, messages).await?;
    messages[..held].iter().enumerate().for_each(|(index, leased)| outcomes.block(index, &leased.message));
    let mut writer = Writer {
        job,
        config,
        database,
        table,
        schema,
        history,
        messages,
        held,
        outcomes,
        rejections: Vec::new(),
        has_accepted: false,
    };
    let rows = writer.encode_batch().await?;
    writer.insert(&rows).await?;
    writer.finish().await
}

struct Writer<'a> {
    job: Job<'a>,
    config: &'a BigQuery,
    database: Arc<Database>,
    table: Arc<Table>,
    schema: Option<TopicSchema>,
    history: &'a mut History,
    messages: &'a [Leased],
    held: usize,
    outcomes: &'a mut Outcomes,
    /// By the index of the message, which stays pending until it is judged.
    rejections: Vec<(usize, Rejection)>,
    has_accepted: bool,
}

impl Writer<'_> {
    /// Runs `work` with the layout, on an encoder thread.
    async fn with_layout<T: Send + 'static>(&self, work: impl FnOnce(Layout<'_>) -> T + Send + 'static) -> Result<T, Fault> {
        let (config, table, schema) = (self.config.clone(), self.table.clone(), self.schema.clone());
        let name = self.job.subscription.name.clone();
        self.job.encode(move || Layout::new(&config, &table, schema.as_ref(), name.as_str()).map(work)).await
    }

    /// Returns the rows with the indexes of their messages.
    async fn encode_batch(&mut self) -> Result<Vec<(usize, Row)>, Fault> {
        let stored: Vec<_> = self.messages.iter().map(|leased| leased.message.clone()).enumerate().skip(self.held).collect();
        let mut outcomes = self.outcomes.clone();
        let encode = move |mut layout: Layout<'_>| {
            let (mut rows, mut rejections, mut bytes) = (Vec::new(), Vec::new(), 0);
            for (index, stored) in stored {
                if bytes >= MAX_ENCODED_BYTES || outcomes.is_blocked(index, &stored) {
                    continue;
                }
                match layout.row(&stored) {
                    Ok(row) => {
                        bytes += row.line.len();
                        rows.push((index, row));
                    }
                    Err(rejection) => {
                        outcomes.block(index, &stored);
                        rejections.push((index, rejection));
                    }
                }
            }
            (rows, rejections, outcomes)
        };
        let (rows, rejections, outcomes) = self.with_layout(encode).await?;
        self.rejections = rejections;
        *self.outcomes = outcomes;
        Ok(rows)
    }

    async fn insert(&mut self, rows: &[(usize, Row)]) -> Result<(), Fault> {
        // Redelivered messages were probably rejected before. They go last, so that the others need one transaction.
        let is_ordered = self.job.subscription.enable_message_ordering;
        let (retried, fresh): (Vec<_>, Vec<_>) =
            rows.iter().partition(|(index, _)| !is_ordered && self.messages[*index].token.attempt > 1);
        let mut parts = vec![retried, fresh];
        let mut next_judgement = Some(self.rejections.len() + MAX_BLIND_REJECTIONS);
        while let Some(mut part) = parts.pop() {
            part.retain(|(index, _)| !self.outcomes.is_blocked(*index, &self.messages[*index].message));
            let (indexes, rows): (Vec<usize>, Vec<&Row>) = part.iter().map(|(index, row)| (*index, row)).unzip();
            let Some(first) = indexes.first() else { continue };
            if self.job.stop.is_cancelled() {
                return Err(FaultKind::Unavailable.because("the worker stopped"));
            }
            if !self.job.is_leased(&self.messages[*first]).await {
                self.outcomes.is_abandoned = true;
                return Ok(());
            }
            match self.job.within(WRITE_TIMEOUT, self.database.insert(&self.table, &rows)).await? {
                Ok(()) => self.record(&indexes, std::iter::repeat_with(|| Ok(()))),
                Err(rejection) if indexes.len() == 1 => self.record(&indexes, [Err(rejection)]),
                Err(_) if self.can_separate(&indexes) => {
                    let insert = self.database.insert_separately(&self.table, &rows, Ending::Commit);
                    match self.job.within(WRITE_TIMEOUT, insert).await? {
                        Ok(results) => self.record(&indexes, results),
                        Err(_) => parts.extend(part.into_iter().rev().map(|row| vec![row])),
                    }
                }
                Err(_) => {
                    let second = part.split_off(part.len() / 2);
                    parts.extend([second, part]);
                }
            }
            let is_due = !self.has_accepted && next_judgement.take_if(|count| self.rejections.len() >= *count).is_some();
            if is_due && self.judge().await?.contains(&false) && !self.has_accepted {
                break;
            }
        }
        Ok(())
    }

    /// Rows are sent without waiting for the previous one, so no two may have the same ordering key.
    fn can_separate(&self, indexes: &[usize]) -> bool {
        let mut keys = HashSet::new();
        let has_own_key = |index: &usize| {
            let key = EncodedMessage::ordering_key_of(&self.messages[*index].message);
            key.is_empty() || keys.insert(key)
        };
        indexes.len() <= MAX_SEPARATE_ROWS
            && !self.table.has_rules
            && (!self.job.subscription.enable_message_ordering || indexes.iter().all(has_own_key))
    }

    fn record(&mut self, indexes: &[usize], results: impl IntoIterator<Item = Result<(), Rejection>>) {
        let mut newest_written = None;
        for (index, result) in indexes.iter().copied().zip(results) {
            match result {
                Ok(()) => {
                    self.outcomes.all[index] = Outcome::Written;
                    newest_written = newest_written.max(Some((self.messages[index].token.sequence, index)));
                }
                Err(rejection) => {
                    self.outcomes.block(index, &self.messages[index].message);
                    self.rejections.push((index, rejection));
                }
            }
        }
        if let Some((_, index)) = newest_written {
            self.accept(index);
        }
    }

    fn accept(&mut self, index: usize) {
        self.has_accepted = true;
        self.history.accepted(&self.table, &self.messages[index]);
    }

    /// Fails the rejected messages that are to blame. The others stay pending.
    async fn finish(mut self) -> Result<Report, Fault> {
        if self.outcomes.is_abandoned {
            return Ok(Report::default());
        }
        let blamed = self.judge().await?;
        let mut suspicion = None;
        for ((index, rejection), is_blamed) in self.rejections.iter().zip(blamed) {
            if is_blamed {
                self.outcomes.fail(*index, &self.messages[*index].message, &rejection.text);
            } else {
                suspicion.get_or_insert_with(|| rejection.fault());
            }
        }
        Ok(Report { has_accepted: self.has_accepted, suspicion })
    }

    /// For each rejection, whether the message is to blame. If the batch has no accepted row to show that the table works, this
    /// tries the last message that was written, and then some that are still waiting.
    async fn judge(&mut self) -> Result<Vec<bool>, Fault> {
        if self.has_accepted || self.rejections.iter().all(|(_, rejection)| rejection.obstacle == Obstacle::Message) {
            return Ok(self.blamed(&Evidence::Accepted));
        }
        let evidence = match self.try_rows(self.history.witness.iter().cloned().collect()).await?.pop() {
            // A unique key rejects the witness before foreign keys and AFTER triggers see it, which shows nothing about those.
            Some(Err(rejection)) if rejection.obstacle == Obstacle::Message => Evidence::None,
            Some(result) => Evidence::Witness(result),
            None => Evidence::None,
        };
        let blamed = self.blamed(&evidence);
        if !blamed.contains(&false) {
            return Ok(blamed);
        }
        let rejected: HashSet<usize> = self.rejections.iter().map(|(index, _)| *index).collect();
        let mut waiting = (self.held..self.messages.len()).filter(|index| !rejected.contains(index));
        let newest = waiting.next_back();
        let mut sample = waiting.choose_multiple(&mut rand::rng(), MAX_SEPARATE_ROWS - 1);
        sample.sort_unstable();
        sample.extend(newest);
        let results = self.try_rows(sample.iter().map(|index| self.messages[*index].message.clone()).collect()).await?;
        let Some(position) = results.iter().rposition(Result::is_ok) else { return Ok(blamed) };
        self.accept(sample[position]);
        Ok(self.blamed(&Evidence::Accepted))
    }

    fn blamed(&self, evidence: &Evidence) -> Vec<bool> {
        let mut alike: HashMap<&str, usize> = HashMap::new();
        self.rejections.iter().for_each(|(_, rejection)| *alike.entry(&rejection.cause).or_default() += 1);
        let is_blamed = |(index, rejection): &(usize, Rejection)| {
            self.history.blames_message(&self.table, &self.messages[*index], rejection, alike[rejection.cause.as_str()], evidence)
        };
        self.rejections.iter().map(is_blamed).collect()
    }

    /// What would become of these messages, or of the first ones if they are large. Nothing is committed.
    async fn try_rows(&self, stored: Vec<Bytes>) -> Result<Vec<Result<(), Rejection>>, Fault> {
        if stored.is_empty() {
            return Ok(Vec::new());
        }
        let encode = move |mut layout: Layout<'_>| {
            let mut bytes = 0;
            let rows = stored.iter().map_while(|stored| {
                (bytes < MAX_ENCODED_BYTES).then(|| layout.row(stored).inspect(|row| bytes += row.line.len()))
            });
            rows.collect::<Vec<_>>()
        };
        let encoded = self.with_layout(encode).await?;
        let rows: Vec<&Row> = encoded.iter().flatten().collect();
        let insert = self.database.insert_separately(&self.table, &rows, Ending::Rollback);
        let mut results = self.job.within(WRITE_TIMEOUT, insert).await?.map_err(|rejection| rejection.fault())?.into_iter();
        Ok(encoded.into_iter().map_while(|row| row.map_or_else(|rejection| Some(Err(rejection)), |_| results.next())).collect())
    }
}
