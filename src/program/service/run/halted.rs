//! Keeps a process alive that cannot run its daemon, and reports why (rule "stay up").
//!
//! A pod is ready only while all its containers run. So a sidecar that exited would take its
//! database off the Service. Instead, it executes itself again, which releases all that an exit
//! would. The new process answers the probes, and repeats the attempt after a while.

use super::restart::own_command;
use crate::error::ServiceError;
use crate::limits::{HALTED_POLL_INTERVAL, HALTED_RETRY_INTERVAL};
use crate::listeners::bind;
use crate::signals::{self, Signals};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, pending};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::Arc;
use std::{env, fs};
use tokio::time::{Instant, sleep};
use untorn_api::access::Keyring;
use untorn_api::metrics;
use untorn_control::admin::health::Health;
use untorn_control::admin::{Inspect, WaitingDaemon, installation, server};
use untorn_control::config::{self, Configuration, DaemonConfig};
use untorn_control::status::notices::Notices;
use untorn_core::problem::{Kind, Problem};

/// The variable that passes an error on to the process that reports it.
const CAUSE: &str = "UNTORN_HALTED_BY";

/// The kernel limits the length of a variable.
const CAUSE_CHARS_MAX: usize = 8_000;

/// Replaces this process with one that reports `cause`. Returns if the process has been asked to
/// stop, or cannot be replaced.
pub fn halt(cause: &str) {
    if !signals::was_terminated() {
        let cause: String = cause.chars().filter(|c| *c != '\0').take(CAUSE_CHARS_MAX).collect();
        let _ = own_command().env(CAUSE, cause).exec();
    }
}

/// Returns what [`halt`] has passed on to this process.
#[must_use]
pub fn failure() -> Option<Problem> {
    let problem = Problem::new(Kind::Halted, env::var(CAUSE).ok()?);
    let seconds = HALTED_RETRY_INTERVAL.as_secs();
    Some(problem.with_remedy(format!("untorn tries again every {seconds} s")))
}

/// Returns the problem that the chart's job has not stored the configuration.
#[must_use]
pub fn missing_configuration(file: &Path) -> Problem {
    let message = format!("waiting for `untorn init` to write {}", file.display());
    Problem::new(Kind::Halted, message)
        .with_remedy("if no job of the release is running, run `helm upgrade`")
}

/// Reports a problem until the next attempt is due, and then executes the program again. Returns
/// `Ok` after a signal.
pub fn report(file: &Path, problem: Problem) -> LocalBoxFuture<'_, Result<(), ServiceError>> {
    Box::pin(async move {
        let mut signals = Signals::new()?;
        tokio::select! {
            biased;
            () = signals.terminated() => return Ok(()),
            () = until_due(file) => {}
            () = serve(file, problem) => {}
        }
        let error = own_command().env_remove(CAUSE).exec();
        Err(ServiceError::other(format!("untorn could not restart itself: {error}")))
    })
}

/// Waits until the configuration has changed, or exists and can be tried again.
async fn until_due(file: &Path) {
    let is_awaited = env::var_os(CAUSE).is_none();
    let tried = if is_awaited { None } else { fs::read(file).ok() };
    let retry_at = Instant::now() + HALTED_RETRY_INTERVAL;
    loop {
        sleep(HALTED_POLL_INTERVAL).await;
        let Ok(text) = fs::read(file) else { continue };
        if Some(text) != tried || Instant::now() >= retry_at {
            return;
        }
    }
}

/// Reads what is valid of the configuration, or else of the environment alone.
fn partial_config(file: &Path) -> Option<DaemonConfig> {
    let vars = config::process_vars();
    let read = Configuration::for_client(Some(file), &vars);
    let (config, _) = read.or_else(|_| Configuration::for_client(None, &vars)).ok()?;
    Some(config)
}

/// Serves the probes, the metrics and the status. It never returns, because the listeners may be
/// what is wrong.
async fn serve(file: &Path, problem: Problem) {
    let Some(config) = partial_config(file) else { return pending().await };
    let notices = Notices::default();
    notices.set("start", vec![problem]);
    let inspect: Arc<dyn Inspect> = Arc::new(WaitingDaemon::new(notices));
    let health = Health::default();
    health.set_running(Some(Arc::clone(&inspect)));

    let admin = async {
        // The configuration has not been validated, and an error message may quote a row.
        if config.admin.tls.is_none() && !config.admin.address.ip().is_loopback() {
            return None;
        }
        // Without a data directory, there is no place for the token.
        if config.admin.token_dir.as_ref().is_some_and(|dir| dir.as_os_str().is_empty()) {
            return None;
        }
        let listener = bind("admin.listen", &config.admin, &mut Keyring::default()).await.ok()?;
        let installation = installation::of(&config);
        server::admin(listener, inspect, health.clone(), installation, pending().boxed()).await.ok()
    };
    let probes = async {
        let mut keys = Keyring::default();
        let listener = bind("metrics.listen", &config.metrics, &mut keys).await.ok()?;
        let recorder = metrics::install().ok()?;
        server::metrics(listener, recorder, health.clone(), keys, pending()).await.ok()
    };
    tokio::join!(admin, probes, pending::<()>());
}
