//! Starts the servers of an environment.

use super::environment::{
    Clock, Environment, ReplicaSettings, ReplicaVersion, SourceVersion, Sources, Upgraded,
};
use crate::twin::names::Names;
use std::path::PathBuf;
use untorn_support::postgres::{Postgres, default_programs};

const ROLES: &str = "CREATE ROLE app LOGIN; CREATE ROLE analyst; \
    ALTER DATABASE postgres OWNER TO app";

/// No history changes the objects with `kept` in their names. `pg_upgrade` keeps the OIDs of these
/// relations.
pub const KEPT_TABLES: &str = "DO $$ BEGIN FOR i IN 1..4 LOOP \
    EXECUTE format('CREATE TABLE kept_%s (n int PRIMARY KEY CHECK (n > 0))', i); END LOOP; \
    CREATE MATERIALIZED VIEW materialized_kept AS TABLE kept_1; END $$";

/// `pg_upgrade` gives these functions the lowest OIDs.
pub const KEPT_FUNCTIONS: &str = "DO $$ BEGIN FOR i IN 1..100 LOOP \
    EXECUTE format('CREATE FUNCTION kept_%s() RETURNS int RETURN 1', i); END LOOP; END $$";

const COLLISIONS: &str = "SELECT relname FROM pg_class JOIN pg_proc USING (oid) WHERE oid >= 16384";

/// With so little memory, a few hundred rows make the source stream their transaction.
const SOURCE_SETTINGS: &[&str] = &["logical_decoding_work_mem=64kB", "max_slot_wal_keep_size=1GB"];

const UNUSUAL_SETTINGS: &[&str] = &[
    "TimeZone=Pacific/Chatham",
    "DateStyle=German",
    "IntervalStyle=iso_8601",
    "extra_float_digits=0",
    "bytea_output=escape",
];

/// The sources' names, and their schemas if each has its own.
pub const SOURCE_NAMES: [&str; 2] = ["first_tenant", "other_tenant"];

pub struct Servers {
    pub environment: Environment,
    pub sources: Vec<Postgres>,
    pub replica: Postgres,
}

/// Returns the directory of version 18's programs.
pub fn programs_18() -> Option<PathBuf> {
    std::env::var_os("UNTORN_PG18").map(PathBuf::from)
}

fn source_programs(environment: Environment) -> PathBuf {
    match environment.source_version {
        SourceVersion::V15 => default_programs(),
        SourceVersion::V18 => programs_18().unwrap(),
    }
}

fn replica_programs(environment: Environment) -> PathBuf {
    match environment.replica_version {
        ReplicaVersion::V15 => default_programs(),
        ReplicaVersion::V18 => programs_18().unwrap(),
    }
}

async fn start_source(environment: Environment) -> Postgres {
    let programs = source_programs(environment);
    if environment.upgraded != Upgraded::Sources {
        let source = Postgres::start_from(programs, SOURCE_SETTINGS).await;
        source.execute(ROLES).await;
        return source;
    }
    let sql = format!("{ROLES}; SET ROLE app; {KEPT_TABLES}; {KEPT_FUNCTIONS}");
    let source = Postgres::start_upgraded(programs, &sql, SOURCE_SETTINGS).await;
    assert!(source.execute(COLLISIONS).await.contains(&"materialized_kept".to_owned()));
    source
}

async fn start_replica(environment: Environment) -> Postgres {
    let mut programs = replica_programs(environment);
    if environment.upgraded == Upgraded::Replica && environment.source_version == SourceVersion::V15
    {
        programs = default_programs();
    }
    let is_usual = environment.replica_settings == ReplicaSettings::Usual;
    Postgres::start_from(programs, if is_usual { &[] } else { UNUSUAL_SETTINGS }).await
}

impl Servers {
    pub async fn start(environment: Environment) -> Self {
        let mut sources = Vec::new();
        for _ in 0..environment.source_count() {
            sources.push(start_source(environment).await);
        }
        if environment.clock != Clock::Right {
            sources.last_mut().unwrap().restart_with_fake_clock().await;
        }
        Self { environment, sources, replica: start_replica(environment).await }
    }

    /// Returns the number of tables and indexes that now have the OID of a function.
    pub async fn upgrade_replica(&mut self) -> usize {
        self.replica.remove_column_versions().await;
        self.replica.stop();
        self.replica.upgrade_to(replica_programs(self.environment));
        self.replica.start_server().await;
        self.replica.execute(COLLISIONS).await.len()
    }

    pub fn names(&self, source: usize) -> Names {
        Names(
            (self.environment.sources == Sources::SchemaPerSource).then_some(SOURCE_NAMES[source]),
        )
    }
}
