//! A reader at the replica that checks the invariants continuously, between two comparisons.

use super::environment::{Members, Sources, Unlogged};
use super::play::Failure;
use super::servers::Servers;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_postgres::{Client, Error};
use untorn_harness::init::awaits_first_copy;

const INTERVAL: Duration = Duration::from_millis(25);

/// The SQLSTATE of a table whose rows the replica lacks.
const UNREADABLE: &str = "55U00";

/// A query that describes a violation, if there is one.
struct Probe {
    check: &'static str,
    sql: String,
}

pub struct Watcher {
    /// Dropping it ends the task.
    running: oneshot::Sender<()>,
    task: JoinHandle<Result<usize, Failure>>,
}

impl Watcher {
    /// Watches the rows of the first `count` sources, with the checks that are required.
    pub async fn start(servers: &Servers, count: usize, requires: impl Fn(&str) -> bool) -> Self {
        let mut probes = probes(servers, count);
        probes.retain(|probe| requires(probe.check));
        let session = servers.replica.connect().await;
        let (running, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut reads = 0;
            loop {
                for probe in &probes {
                    probe.run(&session).await?;
                    reads += 1;
                }
                if tokio::time::timeout(INTERVAL, &mut stopped).await.is_ok() {
                    return Ok(reads);
                }
            }
        });
        Self { running, task }
    }

    pub fn has_failed(&self) -> bool {
        self.task.is_finished()
    }

    /// Returns the number of reads, or the first violation.
    pub async fn stop(self) -> Result<usize, Failure> {
        drop(self.running);
        self.task.await.unwrap()
    }
}

impl Probe {
    async fn run(&self, session: &Client) -> Result<(), Failure> {
        let what = match session.query_typed(&self.sql, &[]).await {
            Ok(rows) => rows.first().map(|row| row.get(0)),
            Err(error) if self.check == "unlogged" && is_unreadable(&error) => None,
            Err(error) if error.as_db_error().is_some_and(|it| awaits_first_copy(it.message())) => {
                None
            }
            Err(error) => Some(format!("a reader fails: {error:?}")),
        };
        what.map_or(Ok(()), |what| Err(Failure { check: self.check, what }))
    }
}

fn is_unreadable(error: &Error) -> bool {
    error.code().is_some_and(|state| state.code() == UNREADABLE)
}

fn probes(servers: &Servers, count: usize) -> Vec<Probe> {
    let environment = servers.environment;
    let schemas = if environment.sources == Sources::SchemaPerSource { count } else { 1 };
    let tables = |name: &str| {
        Vec::from_iter((0..schemas).map(|source| servers.names(source).at_replica(name)))
    };
    let legs = tables("public.ledger").join(" UNION ALL TABLE ");
    let sql = format!(
        "SELECT format('the sum is %s, with %s void legs', sum(amount), sum(is_void::int))
         FROM (TABLE {legs}) legs HAVING sum(amount) <> 0 OR bool_or(is_void)"
    );
    let mut probes = vec![Probe { check: "sums", sql }];
    if environment.members == Members::Leaving {
        // The function's cache may be older than the snapshot, unlike the catalog.
        probes.extend(tables("public.notes").iter().map(|notes| Probe {
            check: "members",
            sql: format!(
                "SELECT hidden_from || ' can read a row that was written without it'
                 FROM {notes} JOIN pg_auth_members ON member = to_regrole(hidden_from)
                 WHERE has_table_privilege(member, '{notes}', 'SELECT')"
            ),
        }));
    }
    if environment.unlogged != Unlogged::Never {
        probes.extend(tables("public.plain_cache").iter().map(|view| Probe {
            check: "unlogged",
            sql: format!("SELECT '{view} is empty' WHERE NOT EXISTS (TABLE {view})"),
        }));
    }
    probes
}
