//! The application at work: two-phase transfers between the sources, and ordinary writes to the busy tables.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinHandle;
use tokio_postgres::Client;

/// Between two rounds. The load is there to overlap with events, not to be heavy.
const INTERVAL: Duration = Duration::from_millis(50);
/// Shorter than `deadlock_timeout`, so that the load gives way to a migration.
const BEGIN: &str = "BEGIN; SET LOCAL lock_timeout = '200ms'";
const WRITE: &str = "SELECT lab.write(name) FROM (SELECT name FROM lab.tables
    WHERE name ~ '^(orders|items|events|visits|busy_.*)$' ORDER BY random() LIMIT 1) chosen";

/// A session for each source. While it is held the load pauses, and none of its transactions is open or prepared.
pub type Paused = OwnedMutexGuard<Vec<Client>>;

pub struct Load {
    sessions: Arc<Mutex<Vec<Client>>>,
    transfers: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Load {
    pub fn start(sessions: Vec<Client>) -> Self {
        let (sessions, transfers) = (Arc::new(Mutex::new(sessions)), Arc::default());
        let task = tokio::spawn(work(Arc::clone(&sessions), Arc::clone(&transfers)));
        Self { sessions, transfers, task }
    }

    pub async fn pause(&self) -> Paused {
        Arc::clone(&self.sessions).lock_owned().await
    }

    /// How many were committed.
    pub fn transfers(&self) -> u64 {
        self.transfers.load(Ordering::Relaxed)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn work(sessions: Arc<Mutex<Vec<Client>>>, transfers: Arc<AtomicU64>) {
    let mut rng = SmallRng::seed_from_u64(0);
    for round in 0_u64.. {
        tokio::time::sleep(INTERVAL).await;
        let sessions = sessions.lock().await;
        let chosen: Vec<&Client> = sessions.choose_multiple(&mut rng, 2).collect();
        attempt(chosen[0], &format!("{WRITE}; COMMIT")).await;
        if transfer(&chosen, &format!("transfer-{round}"), rng.random_range(1..50)).await {
            transfers.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Moves an amount from the first source to the second. Each part also writes to a table that events may alter.
async fn transfer(sessions: &[&Client], gid: &str, amount: i32) -> bool {
    let mut prepared = Vec::new();
    for (session, amount) in sessions.iter().zip([-amount, amount]) {
        let account = "(SELECT id FROM accounts ORDER BY random() LIMIT 1)";
        let sql = format!("UPDATE accounts SET n = n + {amount} WHERE id = {account}; {WRITE}");
        if attempt(session, &format!("{sql}; PREPARE TRANSACTION '{gid}'")).await {
            prepared.push(session);
        }
    }
    let commits = prepared.len() == sessions.len();
    let end = format!("{} PREPARED '{gid}'", if commits { "COMMIT" } else { "ROLLBACK" });
    for session in prepared {
        // Servers end only while the load pauses, or with the life.
        let _ = session.batch_execute(&end).await;
    }
    commits
}

/// A migration may make any statement fail.
async fn attempt(session: &Client, sql: &str) -> bool {
    let succeeded = session.batch_execute(&format!("{BEGIN}; {sql}")).await.is_ok();
    if !succeeded {
        let _ = session.batch_execute("ROLLBACK").await;
    }
    succeeded
}
