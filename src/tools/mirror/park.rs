//! The file for messages that the destination rejects: one JSON object per line.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use rustix::fs::Access;
use serde_json::json;

use super::{
    error::{Error, Result},
    lanes::Item,
    resource::{from_millis, timestamp},
    routes::Route,
};
use crate::{model::EncodedMessage, util::platform};

#[derive(Clone)]
pub(super) struct ParkFile(Arc<Mutex<File>>);

impl ParkFile {
    pub fn open(path: &Path) -> Result<Self> {
        let open = || -> io::Result<File> {
            let file = File::options().create(true).read(true).append(true).mode(0o600).open(path)?;
            platform::sync_all(&file)?;
            platform::sync_all(&File::open(path.canonicalize()?.parent().unwrap_or(path))?)?;
            Ok(file)
        };
        open().map(|file| Self(Arc::new(Mutex::new(file)))).map_err(|source| Error::ParkFile { path: path.to_owned(), source })
    }

    /// Fails if [`open`](Self::open) would, without creating the file.
    pub fn check(path: &Path) -> Result<()> {
        let checked = match File::options().read(true).append(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let directory = path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
                rustix::fs::access(directory, Access::READ_OK | Access::WRITE_OK).map_err(io::Error::from)
            }
            opened => opened.map(drop),
        };
        checked.map_err(|source| Error::ParkFile { path: path.to_owned(), source })
    }

    /// Returns once the message is on disk, because it is then acknowledged at the source.
    pub async fn park(&self, route: &Route, item: &Item, error: &str) -> io::Result<()> {
        let message = EncodedMessage::scan_system(item.wire.clone()).map_err(io::Error::other)?;
        let mut entry = json!({
            "subscription": route.subscription, "topic": route.topic, "messageId": item.id, "error": error,
            "message": {
                "data": STANDARD.encode(message.data()), "attributes": message.attribute_map(),
                "orderingKey": message.ordering_key(),
            },
        });
        if let Some((id, published_ms)) = EncodedMessage::sealed(&item.wire) {
            entry["message"]["messageId"] = id.into();
            entry["message"]["publishTime"] = timestamp(from_millis(published_ms)).into();
        }
        let file = self.0.clone();
        tokio::task::spawn_blocking(move || append(&mut file.lock(), &entry.to_string())).await?
    }
}

fn append(file: &mut File, line: &str) -> io::Result<()> {
    let mut last = [b'\n'];
    if let Some(offset) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, offset)?;
    }
    // A crash or a full disk can leave an incomplete line, whose message was not acknowledged.
    let separator = if last[0] == b'\n' { "" } else { "\n" };
    file.write_all(format!("{separator}{line}\n").as_bytes())?;
    platform::sync_data(file)
}
