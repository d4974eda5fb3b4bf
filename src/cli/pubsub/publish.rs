//! `landline topics publish`.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, BufRead, BufReader, Cursor, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use clap::value_parser;
use encoding_rs::{Encoding, UTF_8};
use http::Method;
use prost::Message;
use serde_json::json;

use super::{
    PubsubError, Verb, fields,
    session::{Session, option, resource, switch},
};
use crate::{
    api::proto::pubsub::{PublishRequest, PubsubMessage},
    cli::display::Format,
    connector::resources::deduplication::Deduplication,
    model::limits::{MAX_PUBLISH_BYTES, MAX_PUBLISH_MESSAGES},
    tools::resource_file::Failure,
    util::text_file,
};

/// The size of a request with several lines, and of the input buffer.
const BATCH_BYTES: usize = 1 << 20;

pub(super) const PUBLISH: Verb = Verb {
    name: "publish",
    about: "Publish a message, a file, or each line of a file or of standard input",
    arguments: |collection| {
        vec![
            resource(collection),
            option("message", "TEXT", "The message data")
                .value_parser(value_parser!(OsString))
                .allow_hyphen_values(true)
                .conflicts_with_all(["file", "lines"]),
            option("file", "FILE", "Read the message data from this file, unchanged; - is standard input")
                .value_parser(value_parser!(PathBuf)),
            switch("lines", "Publish each non-empty line of --file, or of standard input, as a message"),
            fields::pairs("attribute", "Attributes of the message"),
            option("ordering-key", "KEY", "Ordering key of the message"),
        ]
    },
    run,
};

fn run(session: &Session) -> Result<(), PubsubError> {
    let metadata = PubsubMessage {
        attributes: session.items::<(String, String)>("attribute").into_iter().collect(),
        ordering_key: session.get::<String>("ordering-key").cloned().unwrap_or_default(),
        ..PubsubMessage::default()
    };
    let publisher = Publisher { session, topic: session.name()?, metadata };
    let file = session.get::<PathBuf>("file");
    if session.is_set("lines") {
        return publisher.publish_lines(file.map_or(Path::new("-"), PathBuf::as_path));
    }
    let data = match file {
        Some(path) => read_message(path).map_err(PubsubError::file(path))?,
        None => session.get::<OsString>("message").cloned().unwrap_or_default().into_encoded_bytes(),
    };
    if data.is_empty() && publisher.metadata.attributes.is_empty() {
        return Err(PubsubError::EmptyMessage);
    }
    let ids = publisher.publish([data.into()]).map_err(|failure| session.explain(&publisher.topic, failure))?;
    session.print(json!({ "messageIds": ids }), &Format::YAML)
}

struct Publisher<'a> {
    session: &'a Session,
    topic: String,
    /// The fields that every message has.
    metadata: PubsubMessage,
}

/// What `--lines` has achieved so far.
#[derive(Default)]
struct Progress {
    published: usize,
    duplicates: usize,
    last_id: String,
    /// The input can be endless, so the IDs are kept only on request.
    ids: Option<Vec<String>>,
}

impl Progress {
    /// All lines have the same attributes, so a duplicate gets the ID of the line before it.
    fn record(&mut self, id: String) {
        if id != self.last_id {
            self.published += 1;
        } else {
            if self.duplicates == 0 {
                eprintln!(
                    "landline: warning: the topic discards lines as duplicates, because --attribute gives them all the same key"
                );
            }
            self.duplicates += 1;
        }
        if let Some(ids) = &mut self.ids {
            ids.push(id.clone());
        }
        self.last_id = id;
    }

    fn messages(&self) -> String {
        format!("{} {}", self.published, if self.published == 1 { "message" } else { "messages" })
    }
}

impl Publisher<'_> {
    /// Returns the message IDs.
    fn publish(&self, batch: impl IntoIterator<Item = Bytes>) -> Result<Vec<String>, Failure> {
        let messages = batch.into_iter().map(|data| PubsubMessage { data, ..self.metadata.clone() });
        let messages = messages.map(|message| message.encode_to_vec().into()).collect();
        self.session.publish(&PublishRequest { topic: self.topic.clone(), messages })
    }

    fn publish_lines(&self, path: &Path) -> Result<(), PubsubError> {
        let lines = open(path).and_then(Lines::new).map_err(PubsubError::file(path))?;
        let keeps_ids = self.session.format().is_some_and(|format| !matches!(format, Format::None));
        let mut progress = Progress { ids: keeps_ids.then(Vec::new), ..Progress::default() };
        self.publish_all(lines, path, &mut progress)
            .map_err(|error| PubsubError::PartlyPublished { published: progress.messages(), source: Box::new(error) })?;
        let summary = if progress.duplicates > 0 || progress.published > 0 && self.detects_duplicates() {
            // The response does not tell whether the first line repeats the key of an earlier publish.
            format!(
                "Published at most {} to [{}]: none if the key is a duplicate of an earlier one. Further lines discarded as duplicates: {}.",
                progress.messages(),
                self.topic,
                progress.duplicates
            )
        } else {
            format!("Published {} to [{}].", progress.messages(), self.topic)
        };
        self.session.status(&summary);
        self.session.print(json!({ "messageIds": progress.ids }), &Format::None)
    }

    /// Publishes one batch at a time, which keeps the lines in order.
    fn publish_all(&self, mut lines: Lines, path: &Path, progress: &mut Progress) -> Result<(), PubsubError> {
        loop {
            let batch = lines.batch(self.metadata.encoded_len()).map_err(PubsubError::file(path))?;
            if batch.is_empty() {
                return Ok(());
            }
            self.publish_batch(&batch, progress)?;
        }
    }

    /// The server rejects a whole request without saying which message is invalid, so such a batch is published in halves.
    fn publish_batch(&self, batch: &[Line], progress: &mut Progress) -> Result<(), PubsubError> {
        match self.publish(batch.iter().map(|line| line.data.clone())) {
            Ok(ids) => ids.into_iter().for_each(|id| progress.record(id)),
            Err(failure) if failure.status == "INVALID_ARGUMENT" && batch.len() > 1 => {
                let (first, second) = batch.split_at(batch.len() / 2);
                self.publish_batch(first, progress)?;
                self.publish_batch(second, progress)?;
            }
            Err(failure) => {
                let source = Box::new(self.session.explain(&self.topic, failure));
                return Err(PubsubError::Line { number: batch[0].number, source });
            }
        }
        Ok(())
    }

    /// Whether the topic detects duplicates by one of the attributes. False if the caller may not read the topic.
    fn detects_duplicates(&self) -> bool {
        let attributes = &self.metadata.attributes;
        let detection = || {
            let mut topic = self.session.call(&Method::GET, &self.topic, None).ok()?;
            Deduplication::parse(&serde_json::from_value(topic["labels"].take()).ok()?).ok()?
        };
        !attributes.is_empty() && detection().is_some_and(|by| attributes.keys().any(|key| key.to_lowercase() == by.attribute))
    }
}

fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(if text_file::is_stdin(path) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) })
}

fn read_message(path: &Path) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    open(path)?.take(MAX_PUBLISH_BYTES as u64 + 1).read_to_end(&mut data)?;
    if data.len() > MAX_PUBLISH_BYTES { Err(too_large("the file")) } else { Ok(data) }
}

fn too_large(what: &str) -> io::Error {
    io::Error::other(format!("{what} is larger than the message limit of {MAX_PUBLISH_BYTES} bytes"))
}

#[derive(Debug)]
struct Line {
    /// From 1, counting empty lines too.
    number: usize,
    data: Bytes,
}

/// The non-empty lines of an input, without line endings and byte order marks.
struct Lines {
    input: BufReader<Box<dyn Read>>,
    /// The number of the last line that was read.
    number: usize,
    ended_with_return: bool,
}

impl Lines {
    fn new(input: Box<dyn Read>) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(BATCH_BYTES, input);
        if Encoding::for_bom(input.fill_buf()?).is_some_and(|(encoding, _)| encoding != UTF_8) {
            let text = text_file::read_from(input)?;
            input = BufReader::with_capacity(BATCH_BYTES, Box::new(Cursor::new(text)));
        }
        Ok(Self { input, number: 0, ended_with_return: false })
    }

    /// Waits for a line, and adds those that have already arrived. Each counts `overhead` more bytes. Empty at the end.
    fn batch(&mut self, overhead: usize) -> io::Result<Vec<Line>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        loop {
            let fits = || self.input.buffer().iter().position(is_line_end).is_some_and(|length| bytes + length < BATCH_BYTES);
            if !batch.is_empty() && (batch.len() == MAX_PUBLISH_MESSAGES || !fits()) {
                return Ok(batch);
            }
            match self.line()? {
                None => return Ok(batch),
                Some(data) if data.is_empty() => {}
                Some(data) => {
                    bytes += data.len() + overhead;
                    batch.push(Line { number: self.number, data: data.into() });
                }
            }
        }
    }

    fn line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        loop {
            let buffer = self.input.fill_buf()?;
            let end = buffer.iter().position(is_line_end);
            let ending = end.map(|end| buffer[end]);
            let available = buffer.len();
            line.extend_from_slice(&buffer[..end.unwrap_or(available)]);
            self.input.consume(end.map_or(available, |end| end + 1));
            if line.len() > MAX_PUBLISH_BYTES {
                return Err(too_large(&format!("line {}", self.number + 1)));
            }
            if available == 0 && line.is_empty() {
                return Ok(None);
            }
            if available == 0 || end.is_some() {
                let completes_crlf = self.ended_with_return && line.is_empty() && ending == Some(b'\n');
                self.number += usize::from(!completes_crlf);
                self.ended_with_return = ending == Some(b'\r');
                return Ok(Some(line.strip_prefix("\u{FEFF}".as_bytes()).map(<[u8]>::to_vec).unwrap_or(line)));
            }
        }
    }
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(input: impl Read + 'static) -> Lines {
        Lines::new(Box::new(input)).unwrap()
    }

    #[test]
    fn encodings_and_line_endings_give_the_same_messages() {
        let windows = "\u{FEFF}é 1\r\n\r\n b\r\n";
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["é 1\n\n b\n".into(), "é 1\r\r b\r".into(), windows.as_bytes().to_vec(), utf16] {
            let batch = lines(Cursor::new(bytes)).batch(0).unwrap();
            let read: Vec<_> = batch.iter().map(|line| (line.number, &line.data[..])).collect();
            assert_eq!(read, [(1, "é 1".as_bytes()), (3, b" b")]);
        }
    }

    #[test]
    fn a_batch_is_bounded_and_does_not_wait_for_more_input() {
        let mut many = lines(Cursor::new("x\n".repeat(1001) + "last"));
        assert_eq!([0; 4].map(|_| many.batch(0).unwrap().len()), [1000, 1, 1, 0]);
        assert_eq!(lines(Cursor::new("x\n".repeat(9))).batch(BATCH_BYTES / 2).unwrap().len(), 2);
        let mut endless = lines(Cursor::new("a\r\nb").chain(io::repeat(b'b')));
        assert_eq!(endless.batch(0).unwrap()[0].data, "a");
        assert!(endless.batch(0).unwrap_err().to_string().contains("line 2 is larger"));
    }
}
