//! Helpers for local tables, on a daemon or in the test process.

use super::daemon::{Daemon, WAIT_TIMEOUT};
use std::sync::Arc;
use std::time::{Duration, Instant};
use untorn_applier::local::LocalTables;
use untorn_applier::{Applier, Components, CopyOptions, Host, Leadership, NamedTablet, Tablets};
use untorn_core::coordinator::{LocalSettings, Settings};
use untorn_core::local::{LocalError, Reason};
use untorn_core::record::LocalColumn;
use untorn_daemon::admin::local::{LocalClient, RemoteTransaction};
use untorn_store::embedded;
use untorn_store::engine::TabletOptions;
use untorn_txn_log::MemoryLog;

/// Parses a column list such as `id int*, note text`. A star marks a key column.
pub fn columns(text: &str) -> Vec<LocalColumn> {
    let column = |text: &str| {
        let (name, of) = text.split_once(' ').unwrap();
        LocalColumn {
            name: name.into(),
            type_name: of.trim_end_matches('*').into(),
            key: of.ends_with('*'),
            ..Default::default()
        }
    };
    text.split(", ").map(column).collect()
}

/// Rows without NULLs.
pub fn rows<T: ToString, const N: usize>(
    rows: impl IntoIterator<Item = [T; N]>,
) -> Vec<Vec<Option<String>>> {
    rows.into_iter().map(|row| row.iter().map(|cell| Some(cell.to_string())).collect()).collect()
}

/// Waits until a daemon responds, and returns a client for it.
pub async fn client_of(daemon: &Daemon) -> LocalClient {
    let client = LocalClient::new(&daemon.admin_url()).unwrap();
    daemon.until("the daemon responds", || daemon.status()).await;
    client
}

/// Starts a daemon with these sections, and returns it with a client.
pub async fn started(sections: &str) -> (Daemon, LocalClient) {
    let mut daemon = Daemon::new(sections);
    daemon.start();
    let client = client_of(&daemon).await;
    (daemon, client)
}

/// Puts these rows in one transaction and commits it.
pub async fn put(
    client: &LocalClient,
    table: &str,
    rows: &[Vec<Option<String>>],
) -> RemoteTransaction {
    let transaction = client.begin().await.unwrap();
    transaction.put(table, rows).await.unwrap();
    transaction.commit().await.unwrap();
    transaction
}

/// Asserts that a call was rejected for `reason`, with a message that contains `needle`.
#[track_caller]
pub fn refused<T: std::fmt::Debug>(
    result: Result<T, LocalError>,
    reason: Reason,
    needle: &str,
) -> LocalError {
    let error = result.unwrap_err();
    assert!(error.reason == reason && error.message.contains(needle), "{error:?}");
    error
}

/// Retries until `attempt` returns `Some`.
pub async fn eventually<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// Starts an applier without a source in this process, with two embedded tablets in `dir` and an
/// in-memory transaction log.
pub async fn in_process(
    dir: &std::path::Path,
    host: Host,
    local: LocalSettings,
) -> (Applier, LocalTables) {
    let (engines, workers) = embedded::open(dir, &["a", "b"], TabletOptions::default()).unwrap();
    workers.into_iter().for_each(|worker| drop(std::thread::spawn(|| worker.run())));
    let tablets = ["a", "b"].into_iter().zip(engines).map(|(name, engine)| NamedTablet {
        name: name.into(),
        from_key: None,
        leader: Arc::new(engine),
    });
    let settings = Settings { is_without_source: true, local, ..Settings::default() };
    let components = Components {
        leadership: Leadership::Local { log: Box::new(MemoryLog::default()), settings },
        tablets: Tablets::new(tablets, true),
        sources: Vec::new(),
        pull: None,
        copy: CopyOptions { rate: None, parallel: 1 },
        memory_budget: 1 << 20,
        owner: "a test".into(),
    };
    let applier = Applier::start_on(host, components).await.unwrap();
    let tables = applier.inspector().local_tables().unwrap();
    (applier, tables)
}
