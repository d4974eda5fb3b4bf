//! `landline backup` and `landline restore`.

mod destination;
mod encryption;
mod input;
mod output;
mod partial;
mod s3;

use std::{
    io::{self, Read, Write},
    num::NonZeroUsize,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use age::Encryptor;
use bytes::Bytes;
use clap::{ArgGroup, Args};
use futures::{StreamExt, stream::BoxStream};
use http::Method;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
};
use tokio_util::{
    io::{StreamReader, SyncIoBridge},
    sync::CancellationToken,
};

use self::{destination::Destination, input::Input, s3::S3Options};
use super::{
    CommandError,
    admin_client::{AdminClient, AdminOptions, AdminSetupError},
    arguments::Sources,
    terminal::printable,
    variables,
};
use crate::{
    broker::{Engine, EngineError},
    recovery::{self, Error, NeededKeys, Restored, Summary, archive::Reader},
    settings::{Config, Effective, keys::ENVIRONMENT_PREFIX, masked},
    util::{platform, task},
};

/// An online backup fails if the node sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

type Chunks = BoxStream<'static, io::Result<Bytes>>;

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("output").required(true).args(["out", "out_dir"])))]
#[command(mut_arg("admin", |admin| admin.help("Back up through a node's admin endpoint, a URL or HOST:PORT, instead of BROKER_URL")))]
pub(crate) struct Backup {
    /// The archive to write: a file, s3://BUCKET/KEY, or - for standard output
    #[arg(long, short, value_name = "FILE")]
    out: Option<PathBuf>,

    /// Write landline-TIME.backup in this directory, or under s3://BUCKET/PREFIX
    #[arg(long, value_name = "DIRECTORY")]
    out_dir: Option<PathBuf>,

    /// After a successful backup, delete all but this many archives of the same data in --out-dir
    #[arg(long, value_name = "COUNT", conflicts_with = "out")]
    keep: Option<NonZeroUsize>,

    /// Leave out corrupt or lost messages instead of failing
    #[arg(long)]
    skip_corrupt: bool,

    /// Encrypt the archive to this age public key; may be repeated
    #[arg(long, value_name = "KEY")]
    recipient: Vec<String>,

    #[command(flatten)]
    s3: S3Options,

    #[command(flatten)]
    admin: AdminOptions,
}

#[derive(Debug, Clone, Args)]
#[command(mut_arg("admin", |admin| admin.requires("only")))]
pub(crate) struct Restore {
    /// The archive: a file, s3://BUCKET/KEY, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// Validate the archive and summarize it, without connecting to a broker; with --only, show the plan
    #[arg(long)]
    dry_run: bool,

    /// Create push and export subscriptions paused
    #[arg(long)]
    paused: bool,

    /// Restore one subscription or topic (PROJECT/ID or a full name) or one project, through a running node
    #[arg(long, value_name = "NAME")]
    only: Option<String>,

    /// Restore it under this name
    #[arg(long = "as", value_name = "NAME", requires = "only")]
    rename: Option<String>,

    /// Add the messages behind an existing backlog, which can duplicate messages and reorder a key
    #[arg(long, requires = "only")]
    append: bool,

    /// Grant the roles that the created resources had in the archive, including any that were revoked since
    #[arg(long, requires = "only")]
    with_grants: bool,

    /// Create the resources without those grants
    #[arg(long, requires = "only", conflicts_with = "with_grants")]
    without_grants: bool,

    /// The age private keys for an encrypted archive; may be repeated
    #[arg(long, value_name = "FILE")]
    identity_file: Vec<PathBuf>,

    #[command(flatten)]
    s3: S3Options,

    #[command(flatten)]
    admin: AdminOptions,
}

pub(super) fn backup(options: &Backup, sources: &Sources) -> Result<(), CommandError> {
    let effective = sources.for_tool_with_origins()?;
    check_one_deployment(&options.admin, &effective).map_err(CommandError::Backup)?;
    write(options, &effective.config).map_err(CommandError::Backup)
}

pub(super) fn restore(options: &Restore, sources: &Sources) -> Result<(), CommandError> {
    let effective = sources.for_tool_with_origins()?;
    let settings = &effective.config;
    let failed = |source| CommandError::Restore { archive: options.file.clone(), source };
    if let Some(only) = &options.only {
        check_one_deployment(&options.admin, &effective).map_err(failed)?;
        return partial::restore(only, options, settings).map_err(failed);
    }
    if !options.dry_run && !sources.has_file() && effective.has_default_broker() {
        return Err(failed(unnamed_broker(settings)));
    }

    let Restored { summary, expired, paused, grants, .. } = read(options, settings).map_err(failed)?;
    if options.dry_run {
        eprintln!("Would restore {summary}");
    } else {
        eprintln!("Restored {summary} into {}", settings.broker);
    }
    if !grants.is_empty() {
        eprintln!("The archive has these grants from the time of the backup; remove any that you have revoked since:");
        grants.iter().for_each(|grant| eprintln!("  grant  {}", printable(grant)));
    }
    if paused > 0 {
        eprintln!("Push and export subscriptions paused: {paused}; start each with `landline subscriptions resume`");
    }
    if expired > 0 {
        eprintln!(
            "warning: {expired} unacknowledged messages are past their subscription's retention period and will not be delivered"
        );
    }
    Ok(())
}

/// `LANDLINE_ADMIN` stays in a shell, so beside a broker it may name another deployment than the user means.
fn check_one_deployment(admin: &AdminOptions, effective: &Effective) -> Result<(), Error> {
    let Some((address, setting)) = admin.endpoint.variable().zip(effective.broker_setting()) else { return Ok(()) };
    Err(Error::Rejected(format!(
        "{variable} names the node {}, and {ENVIRONMENT_PREFIX}{setting} the broker {}, which may belong to different deployments; \
         unset one of them, or name the node with --admin",
        masked(address),
        effective.config.broker,
        variable = variables::ADMIN,
    )))
}

/// A restore into the default directory would succeed, and leave the deployment's broker empty.
fn unnamed_broker(settings: &Config) -> Error {
    Error::Rejected(settings.broker.check_choice().err().unwrap_or_else(|| {
        format!(
            "no setting names the broker to restore into; pass the node's settings file with --config, or set \
             {ENVIRONMENT_PREFIX}BROKER_URL; for the default directory, add --set BROKER_URL={}",
            settings.broker
        )
    }))
}

impl From<AdminSetupError> for Error {
    fn from(error: AdminSetupError) -> Self {
        Self::Rejected(error.to_string())
    }
}

pub(super) fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()
}

/// Counts bytes. Hidden unless standard error is a terminal.
fn progress(label: &'static str, length: Option<u64>) -> ProgressBar {
    let (bar, template) = match length {
        Some(length) => (ProgressBar::new(length), "{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left"),
        None => (ProgressBar::new_spinner(), "{msg} {spinner} {bytes}, {bytes_per_sec}"),
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| bar.style());
    bar.with_style(style).with_message(label).with_finish(ProgressFinish::AndClear)
}

pub(super) async fn open(settings: &Config) -> Result<Arc<dyn Engine>, EngineError> {
    let engine = settings.broker.engine();
    if !engine.is_external() && engine.data_directory().is_none() {
        return Err(EngineError::Unavailable("BROKER_URL is memory:, which exists only inside a node".into()));
    }
    settings.broker.check_choice().map_err(EngineError::Unavailable)?;
    engine.check_owner()?;
    engine.open(&settings.engine_options()).await
}

fn write(options: &Backup, settings: &Config) -> Result<(), Error> {
    let encryptor = encryption::encryptor(&options.recipient)?;
    let interrupted = CancellationToken::new();
    let destination = Destination::new(options, interrupted.clone())?;

    let (runtime, engine) = (runtime()?, settings.broker.engine());
    let is_direct = options.admin.endpoint.explicit().is_none();
    let opened =
        is_direct.then(|| task::block_on(&runtime, engine.open_read_only())).transpose().map_err(|error| match error {
            EngineError::Unavailable(text) if !engine.is_external() => {
                Error::Rejected(format!("{text}; check BROKER_URL, or use --admin to back up a running node"))
            }
            error => error.into(),
        })?;
    let chunks = task::block_on(&runtime, async {
        let chunks = match &opened {
            Some(opened) => recovery::export(opened.broker.clone()).boxed(),
            None => download(&options.admin, settings).await?,
        };
        Ok::<_, Error>(if options.out.as_deref() == Some(Path::new("-")) { chunks } else { interruptible(chunks, interrupted)? })
    })?;
    let archive = SyncIoBridge::new_with_handle(StreamReader::new(chunks), runtime.handle().clone());
    let saved = save(options, &destination, encryptor, archive);
    if let Some(opened) = opened {
        task::block_on(&runtime, opened.close());
    }
    let (summary, path) = saved?;
    let source = options.admin.endpoint.explicit().map_or_else(|| settings.broker.to_string(), masked);
    eprintln!("Saved {summary} from {source} to {}", path.display());
    if summary.outbox_pending {
        eprintln!(
            "warning: rows waiting in landline.outbox are not in the archive; before changing brokers, stop calling \
             landline.publish, run a node until the table is empty, and back up again"
        );
    }

    destination.tag(summary.data_id)?;
    match options.keep {
        Some(_) if summary.corrupt > 0 => {
            eprintln!(
                "warning: --keep deleted nothing, because earlier archives may have the only intact copies of these messages"
            );
        }
        Some(keep) => {
            let left = destination.prune(keep, summary.data_id)?;
            if !left.is_empty() {
                eprintln!(
                    "warning: --keep left these archives, which are of other data or from an earlier release; check with \
                     `landline restore --dry-run` that they have nothing that you need, and then delete them: {}",
                    left.join(", ")
                );
            }
        }
        None => {}
    }
    Ok(())
}

fn save(
    options: &Backup,
    destination: &Destination,
    encryptor: Option<Encryptor>,
    archive: impl Read,
) -> Result<(Summary, PathBuf), Error> {
    let mut output = destination.create()?;
    let summary = match encryptor {
        Some(encryptor) => {
            let mut encrypting = encryptor.wrap_output(output.writer())?;
            let summary = copy(archive, &mut encrypting)?;
            encrypting.finish()?;
            summary
        }
        None => copy(archive, output.writer())?,
    };

    if summary.corrupt > 0 && !options.skip_corrupt {
        let advice = "keep earlier archives, which may have them, and use --skip-corrupt to back up the rest";
        return Err(Error::Rejected(format!("the broker has corrupt messages ({}); {advice}", summary.corrupt)));
    }
    Ok((summary, output.finish()?))
}

/// Verifies an archive while it is written.
fn copy(input: impl Read, output: &mut dyn Write) -> Result<Summary, Error> {
    Reader::new(progress("Backing up", None).wrap_read(Tee { input, output }))?.verify()
}

struct Tee<'o, R> {
    input: R,
    output: &'o mut dyn Write,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.output.write_all(&buffer[..length])?;
        Ok(length)
    }
}

async fn download(options: &AdminOptions, settings: &Config) -> Result<Chunks, Error> {
    let client = AdminClient::new(options, settings).await?;
    let response = client.send(client.request(Method::GET, "/api/v1/backup")).await?;
    let chunks = futures::stream::unfold((client, response), |(client, mut response)| async move {
        let chunk = match tokio::time::timeout(IDLE_TIMEOUT, response.chunk()).await {
            Ok(chunk) => chunk.transpose()?.map_err(|error| client.failure(&error)),
            Err(error) => Err(client.failure(&error)),
        };
        Some((chunk.map_err(io::Error::other), (client, response)))
    });
    Ok(chunks.boxed())
}

/// Turns SIGINT, SIGTERM and SIGHUP into an error, so that the partial file is deleted. The token ends the retries of an upload.
fn interruptible(chunks: Chunks, interrupted: CancellationToken) -> io::Result<Chunks> {
    let mut signals = vec![signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    if !platform::ignores_hangup() {
        signals.push(signal(SignalKind::hangup())?);
    }

    for mut signal in signals {
        let interrupted = interrupted.clone();
        crate::util::task::spawn(async move {
            signal.recv().await;
            interrupted.cancel();
        });
    }

    let mut chunks = chunks.fuse();
    let mut interruption = Box::pin(interrupted.cancelled_owned());
    let chunks = futures::stream::poll_fn(move |context| {
        if interruption.as_mut().poll(context).is_ready() {
            return Some(Err(io::Error::other("interrupted"))).into();
        }
        chunks.poll_next_unpin(context)
    });
    Ok(chunks.boxed())
}

fn print_keys(keys: &NeededKeys) {
    keys.lines().iter().for_each(|line| eprintln!("{}", printable(line)));
}

fn read(options: &Restore, settings: &Config) -> Result<Restored, Error> {
    let (input, runtime) = (Input::open(options)?, runtime()?);

    // A pipe can be read only once, so the versions of its messages are known only at the end.
    let is_verified = input.length.is_some() || options.dry_run;
    if is_verified {
        let bar = progress("Verifying", input.length);
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let rehearsed = task::block_on(&runtime, recovery::rehearse(input.read(&bar)?, now_ms, options.paused));
        bar.finish_and_clear();

        let rehearsed = rehearsed?;
        print_keys(&rehearsed.keys);
        if options.dry_run {
            return Ok(rehearsed);
        }
    }

    let mut announced = Vec::<String>::new();
    let mut announce = |keys: &NeededKeys| {
        if !is_verified && keys.lines() != announced {
            print_keys(keys);
            announced = keys.lines();
        }
    };

    let bar = progress("Restoring", input.length);
    let archive = input.read(&bar)?;
    let restored = task::block_on(&runtime, async {
        let broker = open(settings).await?;
        let restored = recovery::restore(archive, broker.as_ref(), options.paused, &mut announce).await;
        broker.close().await;
        restored
    });
    bar.finish_and_clear();
    restored.inspect(|restored| announce(&restored.keys))
}
