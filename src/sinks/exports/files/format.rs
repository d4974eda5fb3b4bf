//! Text files and Avro object container files. Messages that follow the topic's schema are copied without being decoded.

use bytes::Bytes;
use serde_json::json;

use crate::{
    connector::schemas::export::TopicSchema,
    model::{
        SubscriptionName,
        export::{CloudStorage, Fault, FaultKind},
    },
    rules::schema::{put_bytes, put_long},
    sinks::exports::outcomes::{Metadata, scan},
};

const BLOCK_BYTES: usize = 256 << 10;
/// The most that an Avro block adds to its records: their count, their size and the sync marker.
const BLOCK_OVERHEAD: usize = 26;

pub(super) struct Format {
    pub config: CloudStorage,
    pub schema: Option<TopicSchema>,
    pub subscription: SubscriptionName,
    pub is_ordered: bool,
}

#[derive(Default)]
pub(super) struct Contents {
    parts: Vec<Bytes>,
    parts_size: usize,
    block: Vec<u8>,
    block_records: usize,
    records: usize,
    /// `None` for text.
    sync_marker: Option<[u8; 16]>,
}

impl Format {
    pub fn revision_id(&self, revision: Option<usize>) -> &str {
        self.schema.as_ref().zip(revision).map_or("", |(schema, index)| schema.revision_id(index))
    }

    /// Whether files can be written with the newest revision of the topic's schema.
    pub fn check(&self) -> Result<(), Fault> {
        let Some(schema) = &self.schema else { return Ok(()) };
        self.open(Some(schema.newest)).map(drop).map_err(|why| FaultKind::SchemaMismatch.because(why))
    }

    pub fn open(&self, revision: Option<usize>) -> Result<Contents, String> {
        let Some(avro) = self.config.avro_config else { return Ok(Contents::default()) };
        let metadata = [
            json!({"name": "subscription_name", "type": "string"}),
            json!({"name": "message_id", "type": "string"}),
            json!({"name": "publish_time", "type": {"type": "long", "logicalType": "timestamp-micros"}}),
            json!({"name": "attributes", "type": {"type": "map", "values": "string"}}),
        ];
        let metadata = if avro.write_metadata { &metadata[..] } else { &[] };
        let schema = match self.schema.as_ref().zip(revision) {
            Some((schema, index)) => schema.decoder(index)?.avro_schema(schema.definition(index), metadata)?,
            None => {
                let name = if avro.write_metadata { "PubsubMessageWithMetadata" } else { "PubsubMessage" };
                let fields = [metadata, &[json!({"name": "data", "type": "bytes"})]].concat();
                json!({"type": "record", "name": name, "namespace": "com.google.pubsub", "fields": fields})
            }
        };
        let (mut header, sync_marker) = (b"Obj\x01".to_vec(), rand::random::<[u8; 16]>());
        put_map(&mut header, [("avro.schema", schema.to_string().as_str()), ("avro.codec", "null")].into_iter());
        header.extend(sync_marker);
        Ok(Contents {
            parts_size: header.len(),
            parts: vec![header.into()],
            sync_marker: Some(sync_marker),
            ..Contents::default()
        })
    }

    /// Encodes a message into `record`, and returns the index of its schema revision.
    pub fn record(&self, stored: &Bytes, record: &mut Vec<u8>) -> Result<Option<usize>, String> {
        let message = scan(stored)?;
        let Some(avro) = self.config.avro_config else {
            record.extend_from_slice(message.data());
            record.push(b'\n');
            return Ok(None);
        };
        let mut revision = None;
        if let Some(schema) = &self.schema {
            let (index, encoding) = schema.revision_of(&message)?;
            let put = schema.decoder(index)?.put_avro(message.data(), encoding, record);
            put.map_err(|why| format!("the message does not follow the topic's schema: {why}"))?;
            revision = Some(index);
        }
        if avro.write_metadata {
            let Metadata { id, publish_time_us, attributes } = Metadata::of(stored, &message)?;
            put_bytes(record, self.subscription.as_str().as_bytes());
            put_bytes(record, id.as_bytes());
            put_long(record, publish_time_us);
            put_map(record, attributes.into_iter());
        }
        if revision.is_none() {
            put_bytes(record, message.data());
        }
        Ok(revision)
    }
}

fn put_map<'a>(output: &mut Vec<u8>, entries: impl ExactSizeIterator<Item = (&'a str, &'a str)>) {
    if entries.len() > 0 {
        put_long(output, entries.len() as i64);
    }
    for (key, value) in entries {
        put_bytes(output, key.as_bytes());
        put_bytes(output, value.as_bytes());
    }
    put_long(output, 0);
}

impl Contents {
    /// An upper bound of the file's size.
    pub fn size(&self) -> usize {
        self.parts_size + self.block.len() + self.sync_marker.map_or(0, |_| BLOCK_OVERHEAD)
    }

    pub fn records(&self) -> usize {
        self.records
    }

    pub fn push(&mut self, record: &[u8]) {
        self.block.extend_from_slice(record);
        (self.block_records, self.records) = (self.block_records + 1, self.records + 1);
        if self.block.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        let (mut head, mut block, count) = (Vec::new(), std::mem::take(&mut self.block), std::mem::take(&mut self.block_records));
        if let Some(sync_marker) = self.sync_marker {
            put_long(&mut head, count as i64);
            put_long(&mut head, block.len() as i64);
            block.extend(sync_marker);
        }
        block.shrink_to_fit();
        self.parts_size += head.len() + block.len();
        self.parts.extend([head, block].into_iter().filter(|part| !part.is_empty()).map(Bytes::from));
    }

    pub fn finish(mut self) -> Vec<Bytes> {
        if self.block_records > 0 {
            self.end_block();
        }
        self.parts
    }
}
