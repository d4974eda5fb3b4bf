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

/// Modules whose released names remain valid in `LOG`, by the module that now contains them.
const MOVED: [(&str, &str); 7] = [
    (
        "connector::resources",
        "catalog draft janitor listing mask policies record schemas seek snapshots subscriptions topics validate",
    ),
    ("connector::delivery", "ack_id channel dead_letter pull screen session settle"),
    ("connector::operations", "activity decode diagnosis peek replay selector tail"),
    ("broker::postgres::background", "compaction maintenance monitor startup"),
    ("broker::postgres::delivery", "bodies worker"),
    ("broker::postgres::node", "activation notifications"),
    ("broker::postgres::database", "connection stalls url"),
];
const RENAMED: [(&str, &str); 4] = [
    ("landline::connector::bridge", "landline::connector::delivery::redis_stream"),
    ("landline::connector::bridge::worker", "landline::connector::delivery::redis_stream::lock"),
    ("landline::push::worker", "landline::push::delivery"),
    ("landline::push::nodes", "landline::connector::cluster::liveness"),
];

fn with_moved_targets(filter: Targets) -> Targets {
    let current = |target: &str| {
        RENAMED.iter().find(|(old, _)| *old == target).map(|(_, new)| (*new).to_owned()).or_else(|| {
            MOVED.iter().find_map(|(parent, modules)| {
                let (former_parent, _) = parent.rsplit_once("::")?;
                let path = target.strip_prefix(&format!("landline::{former_parent}::"))?;
                let has_moved = modules.split(' ').any(|name| path.split("::").next() == Some(name));
                has_moved.then(|| format!("landline::{parent}::{path}"))
            })
        })
    };
    let moved: Vec<_> = filter.iter().filter_map(|(target, level)| Some((current(target)?, level))).collect();
    filter.with_targets(moved)
}

/// Starts the logs of this process, and sends panics there too.
pub(crate) fn init(config: &Config) {
    let filter = with_moved_targets(config.log.filter.parse().unwrap_or_default()).with_target(audit::TARGET, Level::INFO);
    // Spans print nothing by themselves, and warnings need their context at every log level.
    let spans = filter_fn(|item| item.is_span() && *item.level() <= Level::INFO && item.target().starts_with("landline"));
    let filter = filter.or(spans.with_max_level_hint(Level::INFO));

    let writer = Output::start(std::io::stderr()).map_or_else(|_| BoxMakeWriter::new(std::io::stderr), BoxMakeWriter::new);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_targets_select_the_modules_that_have_moved() {
        let filter = with_moved_targets("warn,landline::connector::session=debug,landline::push::worker=off".parse().unwrap());
        assert!(filter.would_enable("landline::connector::delivery::session::incoming", &Level::DEBUG));
        assert!(!filter.would_enable("landline::connector::delivery::pull", &Level::DEBUG));
        assert!(!filter.would_enable("landline::push::delivery", &Level::WARN));

        let filter = with_moved_targets("landline::broker::postgres::worker=debug".parse().unwrap());
        assert!(filter.would_enable("landline::broker::postgres::delivery::worker", &Level::DEBUG));
    }
}
