//! Backup archives in an S3-compatible store, as blocking streams with bounded memory.

use std::{
    io::{self, Read, Write},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use object_store::{
    GetOptions, MultipartId, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload, PutPayloadMut,
    aws::AmazonS3,
    multipart::{MultipartStore, PartId},
    path::Path as Key,
};
use tokio::{runtime::Runtime, task::JoinSet};
use tokio_util::{
    io::{StreamReader, SyncIoBridge},
    sync::CancellationToken,
};

use super::{
    files::s3::{Bucket, Failure, failure, fault},
    mapping,
};
use crate::util::{
    retry::{Backoff, Throttle},
    stderr::note,
};

const PART_BYTES: usize = 8 << 20;
/// An upload has at most 10,000 parts. Cloudflare R2 requires parts of one size, so only the second half grows.
const EQUAL_PARTS: usize = 5000;
/// After those, parts grow by this much at a time. That allows 820 GiB.
const GROWTH_BYTES: usize = 28 << 20;
const PARTS_PER_SIZE: usize = 500;
const PARTS_IN_FLIGHT: usize = 3;
const BLOCK_BYTES: usize = 1 << 20;
/// The end of an archive identifies it: it has the checksum of all data, or the last tag of the encryption.
const TAIL_BYTES: usize = 64;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Until a request has succeeded, the address or the credentials may be wrong.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(20);

/// An object, or a prefix.
#[derive(Clone)]
pub(crate) struct Location {
    store: Arc<Store>,
    key: Key,
    runtime: Arc<Runtime>,
}

struct Store {
    client: AmazonS3,
    /// Ends all requests.
    interrupted: CancellationToken,
    has_responded: AtomicBool,
    warnings: Throttle,
}

/// One version of an object.
pub(crate) struct Object {
    location: Location,
    meta: ObjectMeta,
}

/// The object appears only when the upload is finished. Dropping it before that removes the parts.
pub(crate) struct Upload {
    location: Location,
    id: MultipartId,
    buffer: PutPayloadMut,
    /// With their indexes, in the order in which they ended.
    stored: Vec<(usize, PartId)>,
    in_flight: JoinSet<io::Result<(usize, PartId)>>,
    length: u64,
    /// The last [`TAIL_BYTES`] that were written.
    tail: Vec<u8>,
    is_complete: bool,
}

fn part_bytes(index: usize) -> usize {
    PART_BYTES + GROWTH_BYTES * (index + 1).saturating_sub(EQUAL_PARTS).div_ceil(PARTS_PER_SIZE)
}

fn new_buffer() -> PutPayloadMut {
    PutPayloadMut::new().with_block_size(BLOCK_BYTES)
}

impl Store {
    async fn send<T, F>(&self, request: impl Fn() -> F) -> io::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let result = self.interrupted.run_until_cancelled(self.retrying(request)).await;
        result.unwrap_or_else(|| Err(io::Error::other("interrupted")))
    }

    /// The library's own retries reuse a request's signature, whose credentials can expire, and do not cover STS.
    async fn retrying<T, F>(&self, request: impl Fn() -> F) -> io::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let started = Instant::now();
        let mut backoff = BACKOFF;
        loop {
            let error = match request().await {
                Ok(response) => {
                    self.has_responded.store(true, Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };

            let timeout = match failure(&error) {
                Failure::Permanent => Duration::ZERO,
                Failure::Ambiguous if !self.has_responded.load(Relaxed) => FIRST_CONTACT_TIMEOUT,
                Failure::Ambiguous | Failure::Transient => RETRY_TIMEOUT,
            };
            let reason = format!("S3: {}", fault(error).reason);
            if started.elapsed() >= timeout {
                return Err(io::Error::other(reason));
            }

            if self.warnings.is_due() {
                note(&format!("warning: {reason}; retrying"));
            }
            backoff.wait().await;
        }
    }
}

impl Location {
    /// `file` has the endpoint and the credentials.
    pub fn new(url: &str, file: &Path, runtime: Runtime, interrupted: CancellationToken) -> io::Result<Self> {
        let Bucket { client, prefix, .. } = mapping::read_store(file, url).map_err(io::Error::other)?;
        let store = Store { client, interrupted, has_responded: AtomicBool::new(false), warnings: Throttle::new() };
        Ok(Self { store: Arc::new(store), key: prefix, runtime: Arc::new(runtime) })
    }

    fn send<'l, T, F>(&'l self, request: impl Fn(&'l AmazonS3) -> F) -> io::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        self.runtime.block_on(self.store.send(|| request(&self.store.client)))
    }

    pub fn join(&self, name: &str) -> Self {
        Self { key: self.key.parts().chain([name.into()]).collect(), ..self.clone() }
    }

    /// The names of the objects directly under this prefix.
    pub fn list(&self) -> io::Result<Vec<String>> {
        let listed = self.send(|client| client.list_with_delimiter(Some(&self.key)))?;
        Ok(listed.objects.iter().filter_map(|object| object.location.filename()).map(str::to_owned).collect())
    }

    pub fn create_empty(&self) -> io::Result<()> {
        let key = self.object_key()?;
        self.send(|client| client.put(key, PutPayload::new())).map(drop)
    }

    pub fn delete(&self) -> io::Result<()> {
        let key = self.object_key()?;
        self.send(|client| client.delete(key))
    }

    pub fn find(self) -> io::Result<Object> {
        let key = self.object_key()?;
        let meta = self.send(|client| client.head(key))?;
        Ok(Object { location: self, meta })
    }

    pub fn upload(&self) -> io::Result<Upload> {
        let key = self.object_key()?;
        let id = self.send(|client| client.create_multipart(key))?;
        Ok(Upload {
            location: self.clone(),
            id,
            buffer: new_buffer(),
            stored: Vec::new(),
            in_flight: JoinSet::new(),
            length: 0,
            tail: Vec::new(),
            is_complete: false,
        })
    }

    fn object_key(&self) -> io::Result<&Key> {
        self.key.filename().map(|_| &self.key).ok_or_else(|| io::Error::other("the URL names a bucket, but no archive in it"))
    }
}

impl Object {
    pub fn length(&self) -> u64 {
        self.meta.size
    }

    /// Reads in ranges, so that a slow reader keeps no response open and a failure repeats only one. Fails if the object has been
    /// replaced.
    pub fn read(&self) -> Box<dyn Read + Send> {
        let Location { store, key, runtime } = self.location.clone();
        let ObjectMeta { size, e_tag, .. } = self.meta.clone();

        let ranges = stream::iter((0..size).step_by(PART_BYTES)).map(move |start| {
            let range = start..size.min(start + PART_BYTES as u64);
            // A small archive is then also readable from a server that ignores ranges.
            let range = (size > PART_BYTES as u64).then_some(range);
            let options = GetOptions::default().with_range(range).with_if_match(e_tag.clone());
            let store = store.clone();
            let key = key.clone();
            crate::util::task::spawn(async move {
                store.send(|| async { store.client.get_opts(&key, options.clone()).await?.bytes().await }).await
            })
        });

        let chunks = ranges.buffered(PARTS_IN_FLIGHT).map(|joined| joined?);
        Box::new(SyncIoBridge::new_with_handle(StreamReader::new(chunks.boxed()), runtime.handle().clone()))
    }
}

impl Upload {
    pub fn finish(mut self) -> io::Result<()> {
        self.send_part()?;
        self.wait_until_in_flight(0)?;

        self.stored.sort_by_key(|(index, _)| *index);
        let parts = || self.stored.iter().map(|(_, part)| part.clone()).collect();
        let completed = self.location.send(|client| client.complete_multipart(&self.location.key, &self.id, parts()));

        // If the response to a completion is lost, the retry fails because the upload no longer exists.
        if let Err(error) = completed
            && !self.is_stored()
        {
            return Err(error);
        }
        self.is_complete = true;
        Ok(())
    }

    /// Whether the object is known to be this upload, and not an earlier archive of the same name.
    fn is_stored(&self) -> bool {
        let Location { store, key, runtime } = &self.location;
        let range = self.length - self.tail.len() as u64..self.length;
        let compare = async {
            let found = store.client.get_opts(key, GetOptions::default().with_range(Some(range))).await.ok()?;
            Some(found.meta.size == self.length && found.bytes().await.ok()? == self.tail)
        };
        runtime.block_on(store.interrupted.run_until_cancelled(compare)).flatten().unwrap_or(false)
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.wait_until_in_flight(PARTS_IN_FLIGHT - 1)?;

        let Location { store, key, runtime } = self.location.clone();
        let id = self.id.clone();
        let index = self.next_index();
        let payload = std::mem::replace(&mut self.buffer, new_buffer()).freeze();
        let part = async move { Ok((index, store.send(|| store.client.put_part(&key, &id, index, payload.clone())).await?)) };
        self.in_flight.spawn_on(part, runtime.handle());
        Ok(())
    }

    fn wait_until_in_flight(&mut self, limit: usize) -> io::Result<()> {
        while self.in_flight.len() > limit
            && let Some(joined) = self.location.runtime.block_on(self.in_flight.join_next())
        {
            self.stored.push(joined??);
        }
        Ok(())
    }

    fn next_index(&self) -> usize {
        self.stored.len() + self.in_flight.len()
    }

    /// What is missing from the current part.
    fn remaining(&self) -> usize {
        part_bytes(self.next_index()) - self.buffer.content_length()
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.remaining() == 0 {
            self.send_part()?;
        }

        let length = bytes.len().min(self.remaining());
        self.buffer.extend_from_slice(&bytes[..length]);

        self.length += length as u64;
        self.tail.extend_from_slice(&bytes[length.saturating_sub(TAIL_BYTES)..length]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.is_complete {
            let Location { store, key, runtime } = &self.location;
            runtime.block_on(self.in_flight.shutdown());
            // The error that ended the upload is the one to report.
            let _ = runtime.block_on(store.client.abort_multipart(key, &self.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_one_size_up_to_39_gib_and_hold_820_gib() {
        let sizes = || (0..10_000).map(part_bytes);
        assert!(sizes().take_while(|size| *size == PART_BYTES).sum::<usize>() >= 39 << 30);
        assert!(sizes().sum::<usize>() >= 820 << 30);
    }
}
