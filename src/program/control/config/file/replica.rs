//! The keys of `[replica]`, `[local]` and `[way_back]`.

use super::conditions::{
    CITUS_OR_SEVERAL_SERVERS, DISTRIBUTED, DISTRIBUTED_SOURCES, DISTRIBUTION_COLUMN,
    EMBEDDED_REPLICA, FOLLOWING, GRPC_REPLICA, MANUAL_SCHEMA, NOT_DISTRIBUTED, ONE_SOURCE,
    POSTGRES_REPLICA, POSTGRES_SOURCE, REMOTE_REPLICA, SCHEMA_PER_SOURCE, SHARED_KEYS,
    STAGED_ON_ONE_SERVER,
};
use super::listeners::ClientTls;
use crate::config::keys::{Count, Size, Word, sections};
use crate::config::replica::CommitOrderConfig;
use crate::limits::{CHECK_RATE, CHECK_RATE_MAX, TABLETS_MAX};
use std::path::PathBuf;
use std::time::Duration;
use untorn_core::coordinator::LocalSettings;
use untorn_core::limits::BATCH_INTERVAL;
use untorn_replica::servers::sharding::HashKind;
use untorn_replica::servers::{Declaration, DistributionColumns};
use untorn_replica::{
    APPLY_SESSIONS_MAX, DIRECT_COPY_FROM_BYTES, PREFETCH_SESSIONS, PREFETCH_SESSIONS_MAX, Selection,
};
use untorn_store::limits::{HISTORY_RETENTION, READ_CACHE_BYTES};

sections! {
    /// `[replica]`.
    pub struct Replica {
        /// Whether rows are in tablets in this process, on tablet servers, or in PostgreSQL
        pub kind: ReplicaKind = ReplicaKind::Embedded,
        /// Number of tablets; fixed at initialization
        #[key(requires = EMBEDDED_REPLICA)]
        pub tablet_count: Count<1, { TABLETS_MAX as usize }> = Count(3),
        /// How long old versions of replicated rows remain readable
        #[key(requires = EMBEDDED_REPLICA)]
        pub history: Duration = HISTORY_RETENTION,
        /// Size of the embedded tablets' cache for local tables and for rows scanned by SQL queries
        pub read_cache: Size = Size(READ_CACHE_BYTES),
        /// `ordered`: readers see a consistent cut of PostgreSQL sources; `atomic`: transactions
        /// are atomic but unordered
        pub release: CommitOrderConfig = CommitOrderConfig::Ordered,
        /// When a missing part of a marked transaction is reported; if set, the first copy waits
        /// this long for such parts
        #[key(requires = POSTGRES_SOURCE)]
        #[key(otherwise = "10s", example = "10s")]
        pub parts_within: Option<Duration>,
        /// Whether readers stay at the last consistent point while a copy is needed to reach the
        /// next; if not, they may see partial transactions
        pub hold: bool = true,
        /// Whether commits wait for the WAL flush; if not, a server crash temporarily exposes an
        /// earlier state
        #[key(requires = POSTGRES_REPLICA)]
        pub synchronous_commit: bool = true,
        /// Action for missing tables; `stop` prints their SQL
        #[key(requires = POSTGRES_REPLICA, requires = MANUAL_SCHEMA)]
        pub missing_tables: MissingTables = MissingTables::Stop,
        /// Action for missing columns; `stop` prints their SQL
        #[key(requires = POSTGRES_REPLICA, requires = MANUAL_SCHEMA)]
        pub missing_columns: MissingColumns = MissingColumns::Stop,
        /// Whether the [schema follows](schema.md) the sources'
        #[key(requires = POSTGRES_REPLICA)]
        pub follow_schema: bool,
        /// [Schemas](init.md#selecting-schemas-and-tables) whose definitions follow, with `*`
        /// wildcards
        #[key(requires = POSTGRES_REPLICA, requires = POSTGRES_SOURCE)]
        #[key(otherwise = "all", example = "public")]
        pub include_schemas: Vec<String>,
        /// Schemas to omit even if included
        #[key(requires = POSTGRES_REPLICA, requires = POSTGRES_SOURCE, example = "audit")]
        pub exclude_schemas: Vec<String>,
        /// The schema with a view over all sources' schemas for each table
        #[key(requires = FOLLOWING, requires = SCHEMA_PER_SOURCE, example = "tenants")]
        pub union_schema: Option<String>,
        /// Most sessions that write a backlog to a single server
        #[key(requires = POSTGRES_REPLICA)]
        pub apply_sessions: Count<1, APPLY_SESSIONS_MAX> = Count(APPLY_SESSIONS_MAX),
        /// Most sessions that read pages ahead of the writers
        #[key(requires = POSTGRES_REPLICA)]
        pub prefetch_sessions: Count<0, PREFETCH_SESSIONS_MAX> = Count(PREFETCH_SESSIONS),
        /// Rows per second that the continuous check compares with the sources. 0 turns it off
        #[key(requires = POSTGRES_REPLICA)]
        pub check_rate: Count<0, CHECK_RATE_MAX> = Count(CHECK_RATE),
        /// How long changes accumulate under load, at most 1s. A shorter interval means less delay
        /// and more CPU time
        #[key(requires = POSTGRES_REPLICA)]
        pub batch_interval: Duration = BATCH_INTERVAL,
        /// Whether anybody reads on a physical standby during the
        /// [first copy](postgresql-replica.md#the-first-copy)
        #[key(requires = POSTGRES_REPLICA)]
        pub standby_readers: bool = true,
        /// Table size from which [copies](postgresql-replica.md#copying-tables) are not staged
        #[key(requires = POSTGRES_REPLICA)]
        pub direct_copy_from: Size = Size(DIRECT_COPY_FROM_BYTES),
        /// Whether a trigger [rejects other clients' writes](postgresql-replica.md#tables) until
        /// promotion
        #[key(requires = POSTGRES_REPLICA)]
        pub reject_writes: bool = true,
        /// With `follow_schema`: whether materialized views are refreshed when the sources refresh
        /// them
        #[key(requires = POSTGRES_REPLICA)]
        pub refresh_views: bool = true,
        /// Whether the tables in `untorn.merged_tables` count as `seeded`. Only an upgrade from
        /// 0.5.0 fills that list
        #[key(requires = POSTGRES_REPLICA)]
        pub ignore_default_times: bool,
        /// Slot or `application_name` of an asynchronous standby; the sources retain what it lacks
        #[key(requires = POSTGRES_REPLICA, requires = POSTGRES_SOURCE)]
        #[key(requires = STAGED_ON_ONE_SERVER, example = "reports_2")]
        pub standby: Option<String>,
        /// Tables with this column are spread over all servers or Citus workers, and the others are
        /// on each
        #[key(requires = POSTGRES_REPLICA, requires = CITUS_OR_SEVERAL_SERVERS)]
        #[key(example = "tenant_id")]
        pub distribution_column: Option<String>,
        /// How its value selects a server
        #[key(requires = POSTGRES_REPLICA, requires = DISTRIBUTED)]
        #[key(otherwise = "sha256", example = "sha256")]
        pub distribution_hash: Option<HashKind>,
        /// Tables that every server has in full
        #[key(requires = POSTGRES_REPLICA, example = "public.countries")]
        pub shared: Vec<String>,
        /// How long readers may
        /// [block replication](../concepts/application-impact.md#locks-at-the-replica)
        #[key(requires = POSTGRES_REPLICA, otherwise = "no limit", example = "30s")]
        pub cancel_readers_after: Option<Duration>,
        /// Whether plain queries on Citus [see whole commits](../guides/citus.md#consistent-reads)
        #[key(requires = POSTGRES_REPLICA)]
        pub citus_table_locks: bool = true,
        /// Where rows wait until they are applied: in the data directory, or
        /// [beside the log](../guides/standby.md#without-a-data-directory)
        #[key(requires = POSTGRES_REPLICA)]
        pub staging: Staging = Staging::Directory,
        /// Staged bytes above which [streams pause](../guides/runbook.md#outages); 0 for no limit
        #[key(requires = POSTGRES_REPLICA)]
        #[key(otherwise = "16MiB on the log's server, else 0", example = "16MiB")]
        pub staging_limit: Option<Size>,
        /// Whether rows record their server in the column `untorn_source`
        #[key(requires = POSTGRES_REPLICA, requires = POSTGRES_SOURCE, requires = NOT_DISTRIBUTED)]
        pub source_column: bool,
        /// One entry for each database or tablet. The array may also be called `tablets`
        #[alias = "tablets"]
        #[key(requires = REMOTE_REPLICA)]
        pub servers: Vec<ReplicaServer>,
        /// Tables that `distribution_column` does not place; the first matching entry applies
        #[key(requires = DISTRIBUTION_COLUMN)]
        pub placement: Vec<Placement>,
        /// Tables in which one source's version of a key counts if several have that key; the first
        /// matching entry applies
        #[key(requires = POSTGRES_REPLICA, requires = POSTGRES_SOURCE, requires = SHARED_KEYS)]
        pub preferred: Vec<Preferred>,
        /// Tables in which several sources' rows with one key may differ in the columns that
        /// default to the current time
        #[key(requires = POSTGRES_REPLICA, requires = POSTGRES_SOURCE)]
        pub seeded: Vec<Seeded>,
        /// Tables that are sharded by their first key column
        #[key(requires = POSTGRES_REPLICA, requires = NOT_DISTRIBUTED)]
        pub sharded: Vec<ShardedTables>,
    }

    /// `[[replica.servers]]`.
    pub struct ReplicaServer {
        /// Name of the server, or for `grpc`, of the tablet on its server
        #[key(required, example = "reports")]
        pub name: String,
        /// `postgres://user@host:5432/database?sslmode=…`, or `http://host:port` or
        /// `https://host:port` for `grpc`
        #[key(required, example = "postgres://untorn@127.0.0.1:5434/reports")]
        pub url: String,
        /// File containing the password for PostgreSQL
        #[key(example = "/etc/untorn/reports.password")]
        pub password_file: Option<PathBuf>,
        /// Tables on this server: `schema.table`, `schema.*`, or `[]` for sharded tables only.
        /// Required on all servers but one
        #[key(requires = POSTGRES_REPLICA, requires = NOT_DISTRIBUTED)]
        #[key(otherwise = "every table that no other server lists", example = "audit.*")]
        pub tables: Option<Vec<String>>,
        /// Lower bound of the first key column; set in ascending order on all tablets but the first
        #[key(requires = GRPC_REPLICA, otherwise = "sharded by hash", example = "m")]
        pub from_key: Option<String>,
        /// Allows unencrypted, unauthenticated non-loopback connections
        pub insecure: bool,
        /// The files for an `https` URL
        pub tls: Option<ClientTls>,
    }

    /// `[[replica.placement]]`.
    pub struct Placement {
        /// The tables; each part of a name may have one `*`
        #[key(required, example = "public.tenants")]
        pub tables: Vec<String>,
        /// Column that spreads these tables
        #[key(example = "id")]
        pub column: Option<String>,
        /// Whether every server has all their rows instead
        pub everywhere: bool,
    }

    /// `[[replica.preferred]]`.
    pub struct Preferred {
        /// The tables; a name may end in `*`
        #[key(required, example = "public.plans")]
        pub tables: Vec<String>,
        /// Name of the source server whose version counts
        #[key(required, example = "shard-a")]
        pub server: String,
    }

    /// `[[replica.seeded]]`.
    pub struct Seeded {
        /// The tables; a name may end in `*`
        #[key(required, example = "public.roles")]
        pub tables: Vec<String>,
    }

    /// `[[replica.sharded]]` or `[[way_back.sharded]]`.
    pub struct ShardedTables {
        /// The tables: `schema.table` or `schema.*`
        #[key(required, example = "public.accounts")]
        pub tables: Vec<String>,
        /// Names of the servers that store the shards, in the order of the rule
        #[key(required, example = "first,second")]
        pub servers: Vec<String>,
        /// Ascending lower bounds of the first key column for all servers but the first
        #[key(otherwise = "sharded by hash", example = "1000000")]
        pub from_keys: Option<Vec<String>>,
        /// The hash, without `from_keys`; `postgres` is that of hash partitioning
        pub hash: HashKind = HashKind::Sha256,
    }

    /// `[local]`.
    pub struct Local {
        /// Schema of local tables; no source may use it
        pub schema: String = LocalSettings::default().schema,
        /// Transaction timeout. Outcomes and old row versions are retained twice as long
        pub max_transaction_duration: Duration = LocalSettings::default().max_transaction_duration,
        /// Versions retained per row during that time, besides those that readers need
        pub max_versions: Count<1, { u32::MAX as usize }> =
            Count(LocalSettings::default().max_versions as usize),
        /// A leader whose clock lags the transaction log by more than this issues no transaction
        /// IDs
        pub max_clock_offset: Duration = LocalSettings::default().max_clock_offset,
        /// Memory limit for all uncommitted writes. The default is at most a quarter of
        /// `UNTORN_MEMORY_LIMIT` (bytes)
        #[key(otherwise = "2GiB", example = "2GiB")]
        pub memory: Option<Size>,
    }

    /// `[way_back]`.
    pub struct WayBack {
        /// Publication and slot of the opposite direction
        #[key(required, example = "untorn_reverse")]
        pub name: String,
        /// `replica.distribution_hash` for the rows that the sources have
        #[key(requires = DISTRIBUTED_SOURCES, otherwise = "the replica's", example = "postgres")]
        pub distribution_hash: Option<HashKind>,
        /// `replica.standby` while the source is the replica
        #[key(requires = ONE_SOURCE, example = "primary_2")]
        pub standby: Option<String>,
        /// Tables whose rows the application divides among the sources
        pub sharded: Option<Vec<ShardedTables>>,
    }
}

impl Replica {
    /// Returns the rules by which several sources' rows with one key may differ.
    #[must_use]
    pub fn shared_key_rules(&self) -> untorn_replica::SharedKeyRules {
        let mut rules = untorn_replica::SharedKeyRules {
            keeps_merged_tables: self.ignore_default_times,
            ..Default::default()
        };
        for Preferred { tables, server } in &self.preferred {
            rules.preferred.extend(tables.iter().map(|table| (table.clone(), server.clone())));
        }
        for entry in &self.seeded {
            rules.seeded.extend_from_slice(&entry.tables);
        }
        rules
    }

    /// Whether untorn spreads rows by a column. A single server with a distribution column is a
    /// Citus coordinator, which places the rows itself.
    pub(in crate::config) fn is_distributed(&self) -> bool {
        self.distribution_column.is_some() && self.servers.len() > 1
    }

    /// Returns which schemas follow the sources', and which column spreads each table.
    #[must_use]
    pub fn selection(&self) -> Selection {
        let declaration = |entry: &Placement| Declaration {
            tables: entry.tables.clone(),
            column: entry.column.clone(),
        };
        let declared = self.placement.iter().map(declaration).collect();
        let column = self.distribution_column.clone();
        Selection {
            include: self.include_schemas.clone(),
            exclude: self.exclude_schemas.clone(),
            is_for_citus: column.is_some() && self.servers.len() == 1,
            distribution: column.map(|default| DistributionColumns { default, declared }),
            ..Selection::default()
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReplicaKind {
    Embedded,
    Grpc,
    Postgres,
}

impl Word for ReplicaKind {
    const WORDS: &[(&str, Self)] =
        &[("embedded", Self::Embedded), ("grpc", Self::Grpc), ("postgres", Self::Postgres)];
    const NOUN: &str = "valid replica kind";
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MissingTables {
    Stop,
    Create,
}

impl Word for MissingTables {
    const WORDS: &[(&str, Self)] = &[("stop", Self::Stop), ("create", Self::Create)];
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MissingColumns {
    Stop,
    Add,
}

impl Word for MissingColumns {
    const WORDS: &[(&str, Self)] = &[("stop", Self::Stop), ("add", Self::Add)];
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Staging {
    Directory,
    Log,
}

impl Word for Staging {
    const WORDS: &[(&str, Self)] = &[("directory", Self::Directory), ("log", Self::Log)];
}

impl Word for CommitOrderConfig {
    const WORDS: &[(&str, Self)] = &[("ordered", Self::Ordered), ("atomic", Self::Atomic)];
}

impl Word for HashKind {
    const WORDS: &[(&str, Self)] = &Self::NAMED;
}
