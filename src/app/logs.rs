//! Log lines: standard error, as text or JSON.

mod output;

use tracing::Level;
use tracing_subscriber::{
    Layer,
    filter::{FilterExt, Targets, filter_fn},
    fmt::{self, writer::BoxMakeWriter},
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use self::output::Output;
use crate::{
    audit,
    settings::{Config, LogFormat},
};

/// Starts the logs of this process, and sends panics there too.
pub(crate) fn init(config: &Config) {
    let filter = config.log.filter.parse::<Targets>().unwrap_or_default().with_target(audit::TARGET, Level::INFO);
    // Spans print nothing by themselves, and warnings need their context at every log level.
    let spans = filter_fn(|item| item.is_span() && *item.level() <= Level::INFO && item.target().starts_with("landline"));
    let filter = filter.or(spans.with_max_level_hint(Level::INFO));

    let writer = Output::start(std::io::stderr(), &audit::IS_LOG_STALLED)
        .map_or_else(|_| BoxMakeWriter::new(std::io::stderr), BoxMakeWriter::new);
    let lines = fmt::layer().with_writer(writer).with_ansi(false);
    let lines = match config.log.format {
        LogFormat::Text => lines.with_filter(filter).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_filter(filter).boxed(),
    };
    // Fails only when the process has logs already, as in tests that start it twice.
    let _ = tracing_subscriber::registry().with(lines).try_init();

    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        tracing::error!(thread = thread.name().unwrap_or("unnamed"), "{panic}");
    }));
}
