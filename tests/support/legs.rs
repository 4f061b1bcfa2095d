//! Transactions that span tables and servers, and a reader that checks that each is visible whole
//! or not at all, and stays visible.
//!
//! A transfer has a number, and writes two legs on each of two servers: one into the table `legs`,
//! and one into that server's newest table named `legs_N`.

use crate::daemon::{Daemon, binary};
use crate::postgres::Postgres;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_postgres::{IsolationLevel, NoTls};

/// The columns of a table of legs. The millions digit of `id` is the server's number, `tenant` is
/// the other server's, and `n` is the transfer's.
pub const COLUMNS: &str =
    "id bigint, month int DEFAULT 0, tenant int NOT NULL, n int, PRIMARY KEY (id, month)";

/// Returns the first tables, for sources and for a PostgreSQL replica.
pub fn schema() -> String {
    format!(
        "CREATE TABLE legs ({COLUMNS}) PARTITION BY LIST (month);
         CREATE TABLE legs_0 PARTITION OF legs FOR VALUES IN (0);"
    )
}

/// Returns the statement that writes one server's legs of a transfer.
pub fn write(transfer: u64, server: u64, other: u64) -> String {
    let id = server * 1_000_000 + transfer * 2;
    format!(
        "DO $$ DECLARE newest int := (SELECT max(substr(relname, 6)::int) FROM pg_class WHERE relname ~ '^legs_[0-9]+$');
         BEGIN
             INSERT INTO legs VALUES ({id}, 0, {other}, {transfer});
             EXECUTE format('INSERT INTO legs_%1$s VALUES ({id} + 1, %1$s, {other}, {transfer})', newest);
         END $$"
    )
}

/// A leg's `id`, `tenant` and `n`, and the number of its table. Embedded tablets remove a server
/// from all tables at once, so there the number is always 0.
pub type Row = [u64; 4];
/// The numbers of a transfer, of a server, and of the other server.
type Leg = (u64, u64, u64);
/// How often one read found each leg.
type Read = BTreeMap<Leg, usize>;

/// What a series of reads has shown.
#[derive(Default)]
pub struct Findings {
    /// Each entry is a server, and a range of transfers whose legs on that server may be missing.
    lost: Vec<(u64, RangeInclusive<u64>)>,
    /// The servers that have been removed from the replication.
    pub removed: BTreeSet<u64>,
    /// The servers and tables that have had visible legs.
    parts: BTreeSet<(u64, u64)>,
    previous: Read,
    previous_rows: BTreeSet<Row>,
    reads: u64,
    /// A description of the first wrong read.
    pub violation: Option<String>,
}

impl Findings {
    /// Checks the rows of one snapshot, by themselves and against the previous read.
    pub fn check(&mut self, rows: &[Row]) {
        let parts: BTreeSet<_> =
            rows.iter().map(|[id, .., table]| (id / 1_000_000, *table)).collect();
        // An operator may let a copy delete all of a removed server's rows from one table.
        let emptied = self.parts.difference(&parts).map(|(server, _)| *server);
        let deleted: Vec<_> = emptied.filter(|server| self.removed.contains(server)).collect();
        let is_lost = |transfer: u64, server: u64| {
            self.lost.iter().any(|(of, lost)| *of == server && lost.contains(&transfer))
        };
        // That server's rows in the other tables must remain.
        let current: BTreeSet<Row> = rows.iter().copied().collect();
        let partial =
            self.previous_rows.difference(&current).find_map(|&[id, _, transfer, table]| {
                let server = id / 1_000_000;
                (deleted.contains(&server)
                    && parts.contains(&(server, table))
                    && !is_lost(transfer, server))
                .then(|| format!("legs_{table} has lost only some rows of removed server {server}"))
            });
        self.previous_rows = current;
        self.parts.extend(parts);

        let mut read = Read::new();
        for &[id, other, transfer, _] in rows {
            *read.entry((transfer, id / 1_000_000, other)).or_default() += 1;
        }
        read.retain(|leg, _| !deleted.contains(&leg.1));
        let newest_of = |server| read.keys().rev().find(|leg| leg.1 == server).map(|leg| leg.0);
        // A removed server may not have sent its last transfers, and a copy deletes all its rows.
        let may_lack = |transfer: u64, server: u64| {
            is_lost(transfer, server)
                || self.removed.contains(&server) && newest_of(server) < Some(transfer)
        };

        // A visible transfer must have both legs on both of its servers.
        let torn = read.iter().find_map(|(&(transfer, server, other), &legs)| {
            let others = read.get(&(transfer, other, server)).copied().unwrap_or_default();
            (legs != 2 || others == 0 && !may_lack(transfer, other)).then(|| {
                format!(
                    "transfer {transfer} has {legs} of 2 legs of server {server}, and {others} of \
                     server {other}"
                )
            })
        });

        // A leg that was visible must stay visible.
        let mut gone = self.previous.keys().filter(|leg| !read.contains_key(leg));
        let short = gone.find(|leg| !may_lack(leg.0, leg.1)).map(|(transfer, server, _)| {
            format!("the legs of transfer {transfer} on server {server} are no longer visible")
        });

        self.violation = self.violation.take().or(torn).or(short).or(partial);
        self.reads += 1;
        self.previous = read;
    }
}

/// Reads all legs in one snapshot, again and again, until it is dropped.
pub struct Reader {
    findings: Arc<Mutex<Findings>>,
    task: JoinHandle<()>,
}

impl Reader {
    /// Reads `replica`, or else the daemon's embedded tablets. `tables` are all tables of legs that
    /// will ever exist, except `legs` and `legs_0`.
    pub fn start(daemon: &Daemon, replica: Option<&Postgres>, mut tables: Vec<String>) -> Self {
        tables.push("legs_0".to_owned());
        let admin = daemon.admin_url();
        let replica = replica.map(|server| server.url("postgres"));
        let findings = Arc::<Mutex<Findings>>::default();
        let shared = Arc::clone(&findings);
        let task = tokio::spawn(async move {
            loop {
                let (legs, pause) = match &replica {
                    Some(url) => (select(url).await.ok(), 50),
                    None => (scan(&admin, &tables).await, 200),
                };
                if let Some(legs) = legs {
                    shared.lock().unwrap().check(&legs);
                }
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        });
        Self { findings, task }
    }

    /// Accepts that a server's legs of these transfers are missing.
    pub fn lose(&self, server: u64, transfers: RangeInclusive<u64>) {
        self.findings.lock().unwrap().lost.push((server, transfers));
    }

    /// Accepts that a server's last legs, or all of them, are missing.
    pub fn remove(&self, server: u64) {
        self.findings.lock().unwrap().removed.insert(server);
    }

    /// The number of reads that were not refused.
    pub fn reads(&self) -> u64 {
        self.findings.lock().unwrap().reads
    }

    /// The transfers that the last read found.
    pub fn visible(&self) -> BTreeSet<u64> {
        self.findings.lock().unwrap().previous.keys().map(|leg| leg.0).collect()
    }

    /// Describes the first read that was torn, or that lacked legs which had been visible.
    pub fn violation(&self) -> Option<String> {
        self.findings.lock().unwrap().violation.clone()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads all legs from a PostgreSQL replica in one snapshot.
async fn select(url: &str) -> Result<Vec<Row>, tokio_postgres::Error> {
    let (mut client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    let snapshot = client.build_transaction().isolation_level(IsolationLevel::RepeatableRead);
    let snapshot = snapshot.start().await?;
    // Partitions are read through their parent, as an application would.
    let tables = "SELECT relname::text FROM pg_class
        WHERE relname ~ '^legs(_[0-9]+)?$' AND NOT relispartition";
    let mut legs = Vec::new();
    for table in snapshot.query(tables, &[]).await? {
        let sql = format!(
            "SELECT id, tenant::int8, n::int8, month::int8 FROM {}",
            table.get::<_, &str>(0)
        );
        let rows = snapshot.query(&sql, &[]).await?;
        legs.extend(rows.iter().map(|row| [0, 1, 2, 3].map(|at| row.get::<_, i64>(at) as u64)));
    }
    Ok(legs)
}

/// Scans the tables at one time. Returns `None` if the daemon refuses any scan.
async fn scan(admin: &str, tables: &[String]) -> Option<Vec<Row>> {
    let run = async |arguments: &[&str]| {
        let mut command = tokio::process::Command::from(binary());
        command.args(arguments).args(["--format", "json", "--admin", admin]).kill_on_drop(true);
        command.output().await.expect("could not run untorn")
    };
    let status: Value = serde_json::from_slice(&run(&["status"]).await.stdout).ok()?;
    let time = status["safe_time"].as_str()?;
    let mut legs = Vec::new();
    for table in tables {
        let output = run(&["scan", "--table", &format!("public.{table}"), "--at", time]).await;
        if !output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("no table")
        {
            return None;
        }
        let number = |cell: &Value| cell.to_string().trim_matches('"').parse().expect("a number");
        let rows = crate::daemon::json_lines(&output);
        legs.extend(
            rows.iter()
                .map(|row| [number(&row["id"]), number(&row["tenant"]), number(&row["n"]), 0]),
        );
    }
    Some(legs)
}
