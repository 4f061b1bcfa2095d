//! Tracing to standard error, as human-readable text or as JSON. Standard output is reserved for
//! command output.
//!
//! Events carry the fields that operators search for, under the same names everywhere: `stream`,
//! `tablet` and `transaction`. No event, at any level, contains row values or secrets.

mod repeats;

pub use repeats::summarize_repeats;

use parking_lot::RwLock;
use std::io::IsTerminal;
use std::sync::OnceLock;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{LevelFilter, ParseError, filter_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, reload};

/// An error from starting logging or changing its filter.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("could not start logging: {0}")]
    Start(String),
    /// The text is not a valid filter.
    #[error(
        "{filter:?} is not a valid log filter: {error}; use a filter such as \
         \"info,untorn::source=debug\""
    )]
    Filter { filter: String, error: String },
}

/// Audit lines are always logged, so a user who may change the filter cannot hide their actions.
const AUDIT: &str = "untorn::audit=info";

/// Replaces the current filter. The closure hides the subscriber's type, which depends on the
/// format.
type Reload = Box<dyn Fn(EnvFilter) -> Result<(), reload::Error> + Send + Sync>;

/// The log filter in effect, which the admin API can read and replace.
struct CurrentFilter {
    /// The filter as the user wrote it, without the directives that `parse` adds.
    text: RwLock<String>,
    reload: Reload,
}

/// The filter is global because tracing has one subscriber per process.
static FILTER: OnceLock<CurrentFilter> = OnceLock::new();

/// Starts logging for the process, as text or as JSON.
///
/// # Errors
/// Logging was already started, or the filter is invalid.
pub fn start(filter: &str, json: bool) -> Result<(), TelemetryError> {
    let builder =
        tracing_subscriber::fmt().with_env_filter(parse(filter)?).with_writer(std::io::stderr);
    let reload: Reload = if json {
        let builder = builder.json().with_filter_reloading();
        let handle = builder.reload_handle();
        builder
            .finish()
            .with(filter_fn(has_no_row_values))
            .with(repeats::WithoutRepeats)
            .try_init()
            .map_err(start_error)?;
        Box::new(move |filter| handle.reload(filter))
    } else {
        let builder = builder.with_ansi(std::io::stderr().is_terminal()).with_filter_reloading();
        let handle = builder.reload_handle();
        builder
            .finish()
            .with(filter_fn(has_no_row_values))
            .with(repeats::WithoutRepeats)
            .try_init()
            .map_err(start_error)?;
        Box::new(move |filter| handle.reload(filter))
    };
    FILTER.set(CurrentFilter { text: RwLock::new(filter.to_owned()), reload }).ok();
    Ok(())
}

fn start_error(cause: impl ToString) -> TelemetryError {
    TelemetryError::Start(cause.to_string())
}

/// Whether an event is free of row values. The PostgreSQL client logs each statement with its
/// parameters, which are row values if the replica is a PostgreSQL server. No user-supplied filter
/// can enable those events.
fn has_no_row_values(event: &Metadata<'_>) -> bool {
    *event.level() <= Level::INFO || !event.target().starts_with("tokio_postgres")
}

/// Returns the current filter, or an empty string if logging was not started.
#[must_use]
pub fn filter() -> String {
    let text = FILTER.get().map(|current| current.text.read().clone());
    text.unwrap_or_default()
}

/// Replaces the filter until the process exits or this is called again.
///
/// # Errors
/// The filter is invalid, or logging was not started. The current filter stays in effect.
pub fn set_filter(text: &str) -> Result<(), TelemetryError> {
    let filter = parse(text)?;
    let current = FILTER.get().ok_or_else(|| start_error("it was not initialized"))?;
    // The lock is taken first, so that the text matches the filter even if two calls race.
    let mut current_text = current.text.write();
    (current.reload)(filter).map_err(start_error)?;
    text.clone_into(&mut current_text);
    Ok(())
}

/// Parses a filter from the configuration or a command.
///
/// # Errors
/// The text is not a valid filter.
pub fn parse(text: &str) -> Result<EnvFilter, TelemetryError> {
    let invalid = |error: String| TelemetryError::Filter { filter: text.to_owned(), error };
    // A directive that names a field would take precedence over the audit directive.
    if text.contains("untorn::audit[") {
        return Err(invalid("audit lines cannot be filtered".into()));
    }
    let parsed = EnvFilter::builder()
        .parse(with_crate_targets(text))
        .map_err(|error| invalid(error.to_string()))?;
    // A misspelled level would be parsed as a module name and silence all other modules.
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric());
    if is_plain && text.parse::<LevelFilter>().is_err() && text != "untorn" {
        return Err(invalid("the levels are off, error, warn, info, debug and trace".into()));
    }
    let audit = AUDIT.parse().map_err(|error: ParseError| invalid(error.to_string()))?;
    Ok(parsed.add_directive(audit))
}

/// Maps the names that users write in a filter to the real targets of events, which start with a
/// crate's name. A name may have several targets.
const TARGETS: &[(&str, &str)] = &[
    ("untorn::access", "untorn_api::access"),
    ("untorn::admin", "untorn_control::admin"),
    ("untorn::admin", "untorn_control::status"),
    ("untorn::applier", "untorn_applier"),
    ("untorn::bench", "untorn_tools::bench"),
    ("untorn::cli", "untorn_service"),
    ("untorn::config", "untorn_control::config"),
    ("untorn::console", "untorn_console"),
    ("untorn::demo", "untorn_tools::demo"),
    ("untorn::postgres", "untorn_capture"),
    ("untorn::postgres", "untorn_pg_client"),
    ("untorn::service", "untorn_service"),
    ("untorn::source", "untorn_source"),
    ("untorn::standby", "untorn_control::standby"),
    ("untorn::tablet", "untorn_store"),
    ("untorn::tablet", "untorn_replica"),
    ("untorn::tablet::postgres", "untorn_replica"),
    ("untorn::txn_log", "untorn_txn_log"),
];

/// Extends a filter so that a directive such as `untorn::source=debug` selects the crate that has
/// this module.
fn with_crate_targets(filter: &str) -> String {
    let mut extended = filter.to_owned();
    for directive in filter.split(',').map(str::trim) {
        // A list of fields may contain commas, so only a complete directive can be repeated.
        if directive.contains('[') != directive.contains(']') {
            continue;
        }
        for (name, target) in TARGETS {
            if let Some(rest) = directive.strip_prefix(name) {
                extended.push_str(&format!(",{target}{rest}"));
            }
        }
    }
    extended
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::enabled;

    fn with_filter(filter: &str, check: impl FnOnce()) {
        let subscriber = tracing_subscriber::registry().with(parse(filter).unwrap());
        tracing::subscriber::with_default(subscriber, check);
    }

    #[test]
    fn modules_of_untorn_select_their_crates() {
        with_filter("warn,untorn::source=debug,untorn::tablet::postgres::apply=trace", || {
            assert!(enabled!(target: "untorn_source::postgres", Level::DEBUG));
            assert!(enabled!(target: "untorn_replica::apply::group", Level::TRACE));
            assert!(!enabled!(target: "untorn_replica::read", Level::INFO));
            assert!(!enabled!(target: "untorn_applier", Level::INFO));
        });
        with_filter("off,untorn=info,untorn::tablet=debug", || {
            assert!(enabled!(target: "untorn_applier::pull", Level::INFO));
            assert!(!enabled!(target: "untorn_applier::pull", Level::DEBUG));
            assert!(enabled!(target: "untorn_store::engine", Level::DEBUG));
            assert!(enabled!(target: "untorn_replica", Level::DEBUG));
        });
    }
}
