//! The servers on which native subscriptions and untorn replicate the same transfers, for
//! `untorn bench torn` and the demo.
//!
//! Each competitor writes to its own database on one server. A reader in each database repeatedly
//! sums all balances. The sum never changes at the sources, so a read with a different sum has seen
//! a partial transfer.

use super::server::{BenchServer, BenchSession, PUBLISHER_SETTINGS};
use super::transfers::{ACCOUNTS, BALANCE, TELLERS, start_sources, transfers};
use super::wait::{TIMEOUT, within};
use futures::future::{try_join, try_join_all, try_join3};
use serde::Serialize;
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The database of the subscriptions.
pub(crate) const NATIVE: &str = "native";
/// The database of untorn, which the caller sets up.
pub(crate) const UNTORN: &str = "untorn";

/// What a competitor's reader saw.
#[derive(Clone, Copy, Default, PartialEq, Debug, Serialize)]
pub struct Reads {
    pub reads: u64,
    /// Reads whose sum was wrong.
    pub torn_reads: u64,
    /// The largest deviation from the correct sum.
    pub worst: u64,
    /// Whether the rows matched the sources at the end.
    pub equal: bool,
}

#[derive(Serialize)]
pub(crate) struct Outcome {
    pub transfers: u64,
    pub subscriptions: Reads,
    pub untorn: Reads,
}

/// How long each client waits before its next transfer or read.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pauses {
    pub transfer: Duration,
    pub read: Duration,
}

pub(crate) struct Contest {
    pub sources: Vec<BenchServer>,
    pub replica: BenchServer,
    /// How long a competitor may take to copy or to catch up.
    pub timeout: Duration,
}

impl Contest {
    /// Starts this many sources with their accounts, and the replica's server.
    pub(crate) async fn start(pg_bin: &Path, sources: u16, dir: &Path) -> io::Result<Self> {
        let sources = start_sources(pg_bin, sources, dir).await?;
        let workers = [
            "max_logical_replication_workers=30",
            "max_worker_processes=40",
            "max_sync_workers_per_subscription=1",
            // A subscription's worker restarts after its copy, by default five seconds later.
            "wal_retrieve_retry_interval=200ms",
        ];
        let settings = [&PUBLISHER_SETTINGS[..], &workers[..]].concat();
        let replica = BenchServer::start(pg_bin, &dir.join("replica"), &settings).await?;
        Ok(Self { sources, replica, timeout: TIMEOUT })
    }

    /// The sum of all balances.
    pub(crate) fn total(&self) -> u64 {
        self.sources.len() as u64 * ACCOUNTS * BALANCE
    }

    /// Creates the subscriptions, and waits until both competitors have copied the accounts.
    pub(crate) async fn subscribe(&self) -> io::Result<()> {
        self.replica.connect("postgres").await?.run(&format!("CREATE DATABASE {NATIVE}")).await?;
        let native = self.replica.connect(NATIVE).await?;
        native.run("CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8 NOT NULL)").await?;
        for (index, source) in self.sources.iter().enumerate() {
            let subscribe = format!(
                "CREATE SUBSCRIPTION native_{index} CONNECTION '{}' PUBLICATION untorn WITH \
                 (two_phase = true)",
                source.conninfo("postgres")
            );
            native.run(&subscribe).await?;
        }

        // A subscription enables two-phase decoding only after its copy.
        let enabled = "SELECT count(*) FROM pg_subscription WHERE subtwophasestate = 'e'";
        let untorn = self.replica.connect(UNTORN).await?;
        within(self.timeout, async || {
            Ok(native.run(enabled).await? == Some(self.sources.len().to_string())
                && sum(&native).await? == self.total()
                && sum(&untorn).await? == self.total())
        })
        .await
    }

    /// Runs transfers until `meanwhile` ends, and reads until both replicas have caught up.
    pub(crate) async fn run(
        &self,
        pauses: Pauses,
        meanwhile: impl Future<Output = io::Result<()>>,
    ) -> io::Result<Outcome> {
        let is_writing = Cell::new(true);
        let is_reading = Cell::new(true);
        let transferred = Cell::new(0);
        let should_continue = async || {
            pause(pauses.transfer).await;
            is_writing.get()
        };
        let tellers = (0..TELLERS)
            .map(|teller| transfers(&self.sources, teller, &should_continue, &transferred));
        let events = async {
            meanwhile.await?;
            is_writing.set(false);
            Ok(())
        };
        let writing = async {
            try_join(try_join_all(tellers), events).await?;
            let equal = try_join(self.becomes_equal(NATIVE), self.becomes_equal(UNTORN)).await;
            is_reading.set(false);
            equal
        };

        let read = |database| self.read(database, pauses.read, &is_reading);
        let ((is_native_equal, is_untorn_equal), native, untorn) =
            try_join3(writing, read(NATIVE), read(UNTORN)).await?;
        Ok(Outcome {
            transfers: transferred.get(),
            subscriptions: Reads { equal: is_native_equal, ..native },
            untorn: Reads { equal: is_untorn_equal, ..untorn },
        })
    }

    /// Waits for a database's rows to match the sources', and returns whether they did.
    async fn becomes_equal(&self, database: &str) -> io::Result<bool> {
        let mut expected = 0;
        for source in &self.sources {
            expected += hash(&source.connect("postgres").await?).await?;
        }
        let session = self.replica.connect(database).await?;
        Ok(within(self.timeout, async || Ok(hash(&session).await? == expected)).await.is_ok())
    }

    /// Sums the balances until `is_reading` is cleared.
    async fn read(
        &self,
        database: &str,
        interval: Duration,
        is_reading: &Cell<bool>,
    ) -> io::Result<Reads> {
        let session = self.replica.connect(database).await?;
        let mut counts = Reads::default();
        while is_reading.get() {
            let deviation = sum(&session).await?.abs_diff(self.total());
            counts.reads += 1;
            if deviation > 0 {
                counts.torn_reads += 1;
            }
            counts.worst = counts.worst.max(deviation);
            pause(interval).await;
        }
        Ok(counts)
    }
}

async fn pause(duration: Duration) {
    // Even a sleep of zero would wait for the timer's next tick.
    if !duration.is_zero() {
        tokio::time::sleep(duration).await;
    }
}

async fn sum(session: &BenchSession) -> io::Result<u64> {
    let sum = session.run("SELECT coalesce(sum(balance), 0) FROM accounts").await?;
    Ok(sum.and_then(|sum| sum.parse().ok()).unwrap_or_default())
}

/// Returns a hash of the rows. Those of several servers can be added.
async fn hash(session: &BenchSession) -> io::Result<i128> {
    let query = "SELECT coalesce(sum(hashtextextended(accounts::text, 0)), 0) FROM accounts";
    Ok(session.run(query).await?.and_then(|hash| hash.parse().ok()).unwrap_or_default())
}
