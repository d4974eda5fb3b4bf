//! Log lines: standard error, as text or JSON.

use tracing::Level;
use tracing_subscriber::{
    Layer,
    filter::{FilterExt, Targets, filter_fn},
    fmt,
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use crate::settings::{LogFormat, Settings};

/// Starts the logs of this process, and sends panics there too.
pub fn start(settings: &Settings) {
    let filter: Targets = settings.log.parse().unwrap_or_default();
    // Spans print nothing by themselves, and warnings need their context at every log level.
    let spans = filter_fn(|item| item.is_span() && *item.level() <= Level::INFO && item.target().starts_with("landline"));
    let filter = filter.or(spans.with_max_level_hint(Level::INFO));
    let lines = fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let lines = match settings.log_format {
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
