//! Writes the archive of a broker that may be in use.

use std::{io, sync::Arc};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Error, Summary,
    archive::Writer,
    catalog::{Catalog, KINDS},
    item::Item,
};
use crate::{
    broker::{Engine, Kind, engine::pages::Pages},
    connector::{cluster::records, data_id, secret},
};

/// Starts a backup, which proceeds as fast as the stream is read and stops when it is dropped.
pub(crate) fn export(broker: Arc<dyn Engine>) -> ReceiverStream<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(1);
    crate::util::task::spawn(async move {
        let mut output = Output { writer: Writer::default(), sender };
        if let Err(error) = write(broker.as_ref(), &mut output).await {
            let frame = output.writer.abort(&error);
            let _ = output.send(frame).await;
            let _ = output.sender.send(Err(io::Error::other(error))).await;
        }
    });
    ReceiverStream::new(receiver)
}

struct Output {
    writer: Writer,
    sender: mpsc::Sender<io::Result<Bytes>>,
}

impl Output {
    async fn send(&self, bytes: Bytes) -> io::Result<()> {
        self.sender.send(Ok(bytes)).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    async fn item(&mut self, item: Item) -> io::Result<()> {
        let payload = tokio::task::spawn_blocking(|| item.encode()).await??;
        let frame = self.writer.item(&payload);
        self.send(frame).await
    }
}

async fn write(broker: &dyn Engine, output: &mut Output) -> Result<(), Error> {
    let (header, mut summary) = (output.writer.header(), Summary { started_ms: broker.now_ms(), ..Summary::default() });
    output.send(header).await?;
    summary.data_id = data_id::read(broker).await?;
    let catalog = write_records(broker, output, &mut summary).await?;
    summary.outbox_pending = broker.bulk().has_outbox_rows().await?;
    for group in catalog.in_export_order() {
        output.item(Item::Topic(group.scope.topic.incarnation)).await?;
        let mut export = broker.bulk().export(group.scope.clone()).await?;
        while let Some(batch) = export.next().await? {
            summary.messages += batch.messages.len() as u64;
            summary.corrupt += batch.corrupt;
            // An empty batch shows the reader that the backup is still running.
            output.item(Item::Batch(batch)).await?;
        }
    }
    summary.outbox_pending |= broker.bulk().has_outbox_rows().await?;
    if summary.data_id.is_some() && data_id::read(broker).await? != summary.data_id {
        return Err(Error::Rejected("the broker lost its data during the backup".into()));
    }
    let end = output.writer.end(&summary)?;
    Ok(output.send(end).await?)
}

async fn write_records(broker: &dyn Engine, output: &mut Output, summary: &mut Summary) -> Result<Catalog, Error> {
    let secret = broker.get(Kind::System, records::SECRET).await?;
    secret.iter().try_for_each(secret::check_restored)?;
    // Read first: a preload's record that is newer than the resources would say that changes were applied which the archive lacks.
    let mut system = Vec::new();
    for name in records::backed_up() {
        system.extend(broker.get(Kind::System, name).await?);
    }

    let mut catalog = Catalog::default();
    for kind in KINDS.into_iter().chain([Kind::Schema, Kind::Policy]) {
        // The prefix leaves out what is kept for an undo.
        let mut records = Pages::new(broker, kind, "projects/");
        while let Some(record) = records.next_record().await? {
            match kind {
                Kind::Topic => summary.topics += 1,
                Kind::Subscription => summary.subscriptions += 1,
                Kind::Snapshot => summary.snapshots += 1,
                Kind::Schema => summary.schemas += 1,
                Kind::Policy | Kind::System => {}
            }
            catalog.add(kind, record.clone())?;
            output.item(Item::Record(kind, record)).await?;
        }
    }
    // Scheduled backups of a wrong or flushed database must not displace good ones.
    if secret.is_none() && catalog.0.is_empty() && summary.schemas == 0 {
        return Err(Error::Rejected("the broker has no Landline data; check BROKER_URL".into()));
    }
    for record in system {
        output.item(Item::Record(Kind::System, record)).await?;
    }
    Ok(catalog)
}
