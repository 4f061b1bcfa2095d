//! The validated `[replica]` section.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::access::{ClientFiles, Secret};
use untorn_replica::servers::{Distribution, Placement, ServerTables, Sharded};

/// Where replicated rows are stored.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process has only one")]
pub enum ReplicaConfig {
    /// Tablets in this process.
    Embedded {
        /// At least one.
        tablet_count: u32,
    },
    /// Tablet servers; at least one tablet.
    Grpc(Vec<GrpcTabletConfig>),
    Postgres(PostgresReplicaConfig),
}

/// A PostgreSQL database as the replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresReplicaConfig {
    /// The column that spreads rows over the servers. Set only if there are several.
    pub distribution: Option<Distribution>,
    /// The servers; at least one in a valid configuration.
    pub servers: Vec<PostgresServerConfig>,
    /// The configuration key under which they are listed: `replica.servers` or `replica.tablets`.
    pub key: String,
    /// The tables whose rows are distributed across several servers.
    pub sharded: Vec<Sharded>,
    /// The tables that every server has in full.
    pub shared: Vec<String>,
    /// The standby whose flushed WAL limits what is confirmed to the sources.
    pub standby: Option<String>,
    /// Whether materialized views are refreshed when the sources refresh them.
    pub refresh_views: bool,
    pub shared_keys: Arc<untorn_replica::SharedKeyRules>,
    /// Whether a commit waits until the server has flushed it to disk.
    pub synchronous_commit: bool,
    /// Whether missing tables are created.
    pub create_tables: bool,
    /// Whether missing columns are added.
    pub add_columns: bool,
    /// Whether rows record their source server.
    pub source_column: bool,
    /// Whether the server's schema follows the sources'.
    pub follow_schema: bool,
    /// The schemas whose definitions the replica takes over from the sources.
    pub schemas: Arc<untorn_replica::Selection>,
    /// Whether other clients are kept from writing until a promotion.
    pub reject_writes: bool,
    /// How long readers may block replication before they are canceled. `None` means that they
    /// never are.
    pub cancel_readers_after: Option<Duration>,
    /// Whether a commit on Citus locks its tables against queries.
    pub citus_table_locks: bool,
    /// The table size, in bytes, from which a copy is not staged.
    pub direct_copy_from: u64,
    /// The staged bytes above which streams pause.
    pub staging_limit: Option<u64>,
    /// How long changes accumulate under load before they are applied.
    pub batch_interval: Duration,
    /// Whether anybody reads on a physical standby during the first copy.
    pub standby_readers: bool,
    /// How many sessions write a backlog to a single server.
    pub apply_sessions: usize,
    /// Sessions that read pages ahead of the writers, on each server.
    pub prefetch_sessions: usize,
    /// Rows per second that the continuous check compares, or zero if it is off.
    pub check_rate: usize,
    /// Whether the replica's tables already contain the sources' rows. There is no configuration
    /// key for this, because only a switchover can guarantee it.
    pub adopts_rows: bool,
}

impl PostgresReplicaConfig {
    /// The replica's name in the transaction log's tablet map: its server names, joined with `+`.
    #[must_use]
    pub fn name(&self) -> String {
        let names: Vec<&str> = self.servers.iter().map(|server| server.name.as_str()).collect();
        names.join("+")
    }

    /// Which server has which table.
    #[must_use]
    pub fn placement(&self) -> Placement {
        let servers =
            self.servers.iter().map(|server| (server.name.clone(), server.tables.clone()));
        Placement {
            key: self.key.clone(),
            servers: servers.collect(),
            sharded: self.sharded.clone(),
            shared: self.shared.clone(),
            distribution: self.distribution.clone(),
        }
    }
}

/// One server of a PostgreSQL replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PostgresServerConfig {
    pub name: String,
    /// `postgres://…`, possibly with a password.
    pub url: Secret,
    /// The password file. It was readable and not empty when the configuration was read.
    pub password_file: Option<PathBuf>,
    /// The tables that this server stores.
    pub tables: ServerTables,
    /// Detects a change of the server's timeline. Set if rows are staged beside the transaction
    /// log, because a failover or restore of this server could then also roll back the daemon's own
    /// state.
    pub timeline: Option<untorn_pg_client::timeline::PinnedTimeline>,
}

/// One tablet at a tablet server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GrpcTabletConfig {
    /// The tablet's name at the server and in the transaction log's tablet map.
    pub name: String,
    /// `http://host:port`, or `https://host:port`.
    pub url: String,
    /// The client's TLS files; present with `https`.
    pub tls: Option<ClientFiles>,
    /// The lowest value of the first key column that this tablet stores. Either set in ascending
    /// order on every tablet except the first, or on none, in which case keys are partitioned by
    /// hash.
    pub from_key: Option<String>,
    /// The configuration key under which it is listed: `replica.tablets` or `replica.servers`.
    pub list_key: String,
}

/// The order in which transactions of a source without a common clock are decided. A `cdc` source
/// has a common clock and ignores this.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CommitOrderConfig {
    /// Repeatedly commits the largest consistent cut.
    #[default]
    Ordered,
    /// Commits each transaction atomically. Only the writes of one key keep their order.
    Atomic,
}
