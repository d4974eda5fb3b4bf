//! Where an archive is read from.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, Seek},
    os::fd::AsFd,
};

use indicatif::ProgressBar;
use tokio_util::sync::CancellationToken;

use super::{Restore, encryption::Identities, s3::Object};
use crate::{
    recovery::{Error, archive::Reader},
    util::text_file,
};

pub(super) type Stream = Box<dyn Read + Send>;

pub(super) struct Input {
    origin: Origin,
    identities: Identities,
    /// `None` for a pipe, which can be read only once.
    pub length: Option<u64>,
}

enum Origin {
    File(File),
    S3(Box<Object>),
}

impl Input {
    pub fn open(options: &Restore) -> Result<Self, Error> {
        let identities = Identities::read(&options.identity_file)?;

        if let Some(location) = options.s3.locate(&options.file, CancellationToken::new())? {
            let object = location.find()?;
            return Ok(Self { length: Some(object.length()), origin: Origin::S3(Box::new(object)), identities });
        }

        if text_file::is_stdin(&options.file) {
            if io::stdin().is_terminal() {
                return Err(Error::Rejected("standard input is a terminal; name a file or use a pipe".into()));
            }
            return Ok(Self { origin: Origin::File(io::stdin().as_fd().try_clone_to_owned()?.into()), identities, length: None });
        }

        let file = File::open(&options.file)?;
        let length = Some(file.metadata()?).filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        Ok(Self { origin: Origin::File(file), identities, length })
    }

    /// Starts a pass over the archive. The previous one must have ended.
    pub fn read(&self, bar: &ProgressBar) -> Result<Reader<Stream>, Error> {
        let stored: Stream = match &self.origin {
            Origin::S3(object) => object.read(),
            Origin::File(file) => {
                let mut file = file.try_clone()?;
                if self.length.is_some() {
                    file.rewind()?;
                }
                Box::new(file)
            }
        };
        Reader::new(self.identities.decrypt(Box::new(bar.wrap_read(stored)))?)
    }
}
