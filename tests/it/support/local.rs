//! Tables of one's own, at a daemon and in the test's process.

use super::daemon::{Daemon, PATIENCE};
use std::sync::Arc;
use std::time::{Duration, Instant};
use untorn::admin::local::{LocalClient, RemoteTransaction};
use untorn::applier::local::LocalTables;
use untorn::applier::{Applier, Components, CopyOptions, Host, Leadership, NamedTablet, Tablets};
use untorn::coordinator::{LocalSettings, Settings};
use untorn::local::{LocalError, Reason};
use untorn::record::LocalColumn;
use untorn::tablet::embedded;
use untorn::tablet::engine::TabletOptions;
use untorn::txn_log::MemoryLog;

/// From `id int*, note text`: a star marks the key.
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
pub fn rows<T: ToString, const N: usize>(rows: impl IntoIterator<Item = [T; N]>) -> Vec<Vec<Option<String>>> {
    rows.into_iter().map(|row| row.iter().map(|cell| Some(cell.to_string())).collect()).collect()
}

/// A client of a daemon that answers by now.
pub async fn client_of(daemon: &Daemon) -> LocalClient {
    let client = LocalClient::new(&daemon.admin_url()).unwrap();
    daemon.until("it answers", || daemon.status()).await;
    client
}

/// A daemon with these sections, started.
pub async fn started(sections: &str) -> (Daemon, LocalClient) {
    let mut daemon = Daemon::new(sections);
    daemon.start();
    let client = client_of(&daemon).await;
    (daemon, client)
}

/// One transaction that puts these rows.
pub async fn put(client: &LocalClient, table: &str, rows: &[Vec<Option<String>>]) -> RemoteTransaction {
    let transaction = client.begin().await.unwrap();
    transaction.put(table, rows).await.unwrap();
    transaction.commit().await.unwrap();
    transaction
}

/// Asserts why a call was refused, and that its message has these words.
#[track_caller]
pub fn refused<T: std::fmt::Debug>(answer: Result<T, LocalError>, reason: Reason, words: &str) -> LocalError {
    let error = answer.unwrap_err();
    assert!(error.reason == reason && error.message.contains(words), "{error:?}");
    error
}

/// Tries until there is an answer.
pub async fn eventually<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(answer) = attempt().await {
            return answer;
        }
        assert!(Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// An applier without a source in this process: two embedded tablets in this folder, and the log in memory.
pub async fn in_process(folder: &std::path::Path, host: Host, local: LocalSettings) -> (Applier, LocalTables) {
    let (engines, workers) = embedded::open(folder, &["a", "b"], TabletOptions::default()).unwrap();
    workers.into_iter().for_each(|worker| drop(std::thread::spawn(|| worker.run())));
    let tablets = ["a", "b"].into_iter().zip(engines).map(|(name, engine)| NamedTablet {
        name: name.into(),
        from_key: None,
        leader: Arc::new(engine),
    });
    let settings = Settings { is_without_source: true, local, ..Settings::default() };
    let components = Components {
        leadership: Leadership::Here { log: Box::new(MemoryLog::default()), settings },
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
