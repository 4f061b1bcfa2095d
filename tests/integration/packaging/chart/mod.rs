//! The chart after its installation: what is replicated follows the values, and no slot is orphaned.

mod cases;
mod drawn;
mod release;

use release::Release;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use untorn_support::postgres::Postgres;

const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, note text DEFAULT 'private');
    CREATE TABLE cards (id int PRIMARY KEY);
    CREATE TABLE schema_migrations (version int PRIMARY KEY, port int DEFAULT inet_server_port());
    INSERT INTO schema_migrations VALUES (1)";

/// The keys of the shard with index N begin at N times this.
const KEYS: usize = 1_000;

/// An entry of `init.removedSources`.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Removed {
    rows: &'static str,
    has_secret: bool,
}

/// The values that the tests vary. The shard with index N is called `sN`.
#[derive(Clone, PartialEq, Default, Debug)]
struct Values {
    sources: BTreeSet<usize>,
    removed: BTreeMap<usize, Removed>,
    excludes_table: bool,
    excludes_column: bool,
    is_diskless: bool,
}

fn entry(name: &str) -> Value {
    json!({"name": name, "urlSecret": {"name": name, "key": "url"}})
}

impl Values {
    fn of(sources: &[usize]) -> Self {
        Self { sources: sources.iter().copied().collect(), ..Self::default() }
    }

    fn remove(&mut self, shard: usize, rows: &'static str, has_secret: bool) {
        self.sources.remove(&shard);
        self.removed.insert(shard, Removed { rows, has_secret });
    }

    fn json(&self) -> Value {
        let mut removed = Vec::new();
        for (shard, Removed { rows, has_secret }) in &self.removed {
            let name = format!("s{shard}");
            let mut source = if *has_secret { entry(&name) } else { json!({"name": name}) };
            source["rows"] = json!(rows);
            removed.push(source);
        }
        let mut values = json!({"init": {
            "insecure": true,
            "sources": Vec::from_iter(self.sources.iter().map(|shard| entry(&format!("s{shard}")))),
            "replica": entry("replica"),
            "removedSources": removed,
            "args": Vec::from_iter(self.excludes_table.then_some("--exclude=public.cards")),
            "excludeColumns": Vec::from_iter(self.excludes_column.then_some("t.note")),
        }});
        if self.is_diskless {
            values["config"] = json!({"replica": {"staging": "log"}});
        }
        values
    }
}

/// Returns a release that has the administrators' Secrets, and is not installed yet.
fn release_in(namespace: &'static str, shards: &[Postgres], replica: &Postgres) -> Release {
    let mut release = Release::new(namespace);
    for (index, shard) in shards.iter().enumerate() {
        release.set_secret(&format!("s{index}"), "url", &shard.url("postgres"));
    }
    release.set_secret("replica", "url", &replica.url("postgres"));
    release
}

/// Three shards and a replica, which want passwords from untorn's roles, and a release for them.
struct Site {
    release: Release,
    shards: Vec<Postgres>,
    replica: Postgres,
    /// How many rows each shard has got in each table.
    probes: usize,
}

impl Site {
    async fn start() -> Self {
        let (a, b, c, replica) = tokio::join!(
            Postgres::start(),
            Postgres::start(),
            Postgres::start(),
            Postgres::start_replica()
        );
        let shards = vec![a, b, c];
        for shard in &shards {
            shard.execute(TABLES).await;
            shard.require_passwords().await;
        }
        replica.require_passwords().await;
        Self { release: release_in("n", &shards, &replica), shards, replica, probes: 0 }
    }

    fn upgrade(&mut self, values: &Values) -> String {
        self.release.upgrade(&values.json()).unwrap_or_else(|log| panic!("{values:?}: {log}"))
    }

    /// Checks that an upgrade fails for this reason, and leaves the pod alone.
    fn assert_refused(&mut self, values: &Value, reason: &str) {
        let before =
            (self.release.pod_id(), std::fs::read(self.release.stored().join("untorn.toml")).ok());
        let log = self.release.upgrade(values).unwrap_err();
        assert!(log.contains(reason), "{log}");
        let after =
            (self.release.pod_id(), std::fs::read(self.release.stored().join("untorn.toml")).ok());
        assert_eq!(before, after);
    }

    /// Returns the shards of which a table of the replica has rows that meet a condition.
    async fn shards_in(&self, table: &str, condition: &str) -> BTreeSet<usize> {
        let query = format!("SELECT DISTINCT id / {KEYS} FROM {table} WHERE {condition}");
        self.replica.execute(&query).await.iter().map(|shard| shard.parse().unwrap()).collect()
    }

    async fn shards_with(&self, rows: &str) -> BTreeSet<usize> {
        let mut found = BTreeSet::new();
        for (index, shard) in self.shards.iter().enumerate() {
            if !shard.execute(&format!("SELECT 1 FROM {rows}")).await.is_empty() {
                found.insert(index);
            }
        }
        found
    }

    async fn shards_with_slots(&self) -> BTreeSet<usize> {
        self.shards_with("pg_replication_slots WHERE NOT temporary").await
    }

    async fn shards_with_roles(&self) -> BTreeSet<usize> {
        self.shards_with("pg_roles WHERE rolname = 'untorn_reader'").await
    }

    async fn write_probes(&mut self) {
        self.probes += 1;
        for (index, shard) in self.shards.iter().enumerate() {
            let id = index * KEYS + self.probes;
            shard
                .execute(&format!("INSERT INTO t VALUES ({id}); INSERT INTO cards VALUES ({id})"))
                .await;
        }
    }

    /// Checks that exactly the wanted ones of the last probes have arrived.
    async fn assert_probes(&self, values: &Values) {
        let is_last = format!("id % {KEYS} = {}", self.probes);
        assert_eq!(self.shards_in("t", &is_last).await, values.sources, "{values:?}");
        if values.excludes_table {
            // An ordinary query of an excluded table fails.
            let cards = self.replica.tamper(&format!("SELECT id FROM cards WHERE {is_last}")).await;
            assert_eq!(cards, [""; 0], "{values:?}");
        } else {
            assert_eq!(self.shards_in("cards", &is_last).await, values.sources, "{values:?}");
        }
        let has_note = format!("{is_last} AND to_jsonb(t) ->> 'note' IS NOT NULL");
        let notes = if values.excludes_column { BTreeSet::new() } else { values.sources.clone() };
        assert_eq!(self.shards_in("t", &has_note).await, notes, "{values:?}");
    }

    async fn assert_replicates(&mut self, values: &Values) {
        self.write_probes().await;
        self.release.until_green();
        self.assert_probes(values).await;
    }
}
