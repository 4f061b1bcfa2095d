//! The keys of `[source]`.

use super::conditions::{CDC_SOURCE, FOLLOWING, POSTGRES_SOURCE, SCHEMA_PER_SOURCE};
use super::listeners::ClientTls;
use crate::config::keys::{Count, Size, TablePattern, Word, sections};
use crate::limits::{COPY_PARALLEL, COPY_PARALLEL_MAX};
use std::path::PathBuf;
use std::time::Duration;
use untorn_capture::excluded_columns::ColumnPolicy;
use untorn_core::naming::columns::ColumnPattern;
use untorn_source::postgres::Rename;

sections! {
    /// `[source]`.
    pub struct Source {
        /// Whether the sources are PostgreSQL databases or tablets of a CDC service
        #[key(otherwise = "required with servers", example = "postgres")]
        pub kind: Option<SourceKind>,
        /// Part of a gid that identifies the transaction: a regular expression with a `txn` group,
        /// or `citus`, `pgdog`, `xa`
        #[key(otherwise = "known coordinators' patterns, else the entire gid")]
        #[key(requires = POSTGRES_SOURCE, example = r"^(?<txn>.+)_\d+$")]
        pub gid_pattern: Option<String>,
        /// Whether a gid that no other server has is a whole transaction; if not, such transactions
        /// appear together when they overlap
        #[key(requires = POSTGRES_SOURCE)]
        pub independent_gids: bool,
        /// Whether all uses of a gid involve the same servers; if not, they appear together when
        /// they overlap
        #[key(requires = POSTGRES_SOURCE)]
        pub gids_reused_in_order: bool,
        /// Minimum time between two discovery rounds, which a two-phase transaction waits for
        #[key(requires = POSTGRES_SOURCE, otherwise = "2ms for each server", example = "10ms")]
        pub discovery_interval: Option<Duration>,
        /// Has no effect, because untorn does not rely on the servers' clocks
        #[key(requires = POSTGRES_SOURCE, otherwise = "none", example = "500ms")]
        pub clock_skew: Option<Duration>,
        /// Published tables to replicate, as `schema.table` with `*` wildcards. Quote schema names
        /// containing dots: `"my.app".table`
        #[key(requires = POSTGRES_SOURCE, otherwise = "all", example = "public.*")]
        pub include: Vec<TablePattern>,
        /// Tables to omit even if included
        #[key(requires = POSTGRES_SOURCE, example = "public.tmp_*")]
        pub exclude: Vec<TablePattern>,
        /// Columns to keep out of the replica, as in `public.users.password`
        #[key(requires = FOLLOWING, example = "public.users.password")]
        pub exclude_columns: Vec<ColumnPattern>,
        /// Whether each new column and table stays out of the replica until it is admitted
        #[key(requires = FOLLOWING)]
        pub withhold_new_columns: bool,
        /// Withheld columns to replicate, as in `public.users.nickname` or `invoices.*`
        #[key(requires = FOLLOWING, example = "public.users.nickname")]
        pub admit_columns: Vec<ColumnPattern>,
        /// Other schemas for extensions at the replica, as in `extensions -> public`
        #[key(requires = FOLLOWING, example = "extensions -> public")]
        pub extension_schemas: Vec<(String, String)>,
        /// Table names on the replica, as in `shop.* -> public.*`; the first match applies
        #[key(requires = POSTGRES_SOURCE, example = "shop.* -> public.*")]
        pub rename: Vec<Rename>,
        /// Maximum bytes per second copied from each server
        #[key(requires = POSTGRES_SOURCE, otherwise = "no limit", example = "20MiB")]
        pub copy_rate: Option<Size>,
        /// Connections that copy from each server
        #[key(requires = POSTGRES_SOURCE)]
        pub copy_parallel: Count<1, COPY_PARALLEL_MAX> = Count(COPY_PARALLEL),
        /// Streams that this process pulls
        #[key(otherwise = "all", example = "shard-a")]
        pub poll: Option<Vec<String>>,
        /// One entry for each database or tablet. The array may also be called `tablets`
        #[alias = "tablets"]
        pub servers: Vec<SourceServer>,
        /// Tables that several servers have, and of which only one server's rows are replicated;
        /// the first matching entry applies
        #[key(requires = POSTGRES_SOURCE)]
        pub shared: Vec<SharedTables>,
    }

    /// `[[source.servers]]`.
    pub struct SourceServer {
        /// Stream name: letters, digits, `_`, `-`, `.`
        #[key(required, example = "shard-a")]
        pub name: String,
        /// `postgres://user@host:5432/database?sslmode=…`, or `http://host:port` or
        /// `https://host:port` for `cdc`. Separate a server and its standbys with commas
        #[key(required, example = "postgres://replicator@127.0.0.1:5432/app")]
        pub url: String,
        /// An existing publication
        #[key(required, requires = POSTGRES_SOURCE, example = "untorn")]
        pub publication: String,
        /// Replication slot, created if missing
        #[key(required, requires = POSTGRES_SOURCE, example = "untorn_a")]
        pub slot: String,
        /// File containing the password
        #[key(requires = POSTGRES_SOURCE, example = "/etc/untorn/shard-a.password")]
        pub password_file: Option<PathBuf>,
        /// Per-server override
        #[key(requires = POSTGRES_SOURCE, otherwise = "`source.include`", example = "public.*")]
        pub include: Option<Vec<TablePattern>>,
        /// Per-server override
        #[key(requires = POSTGRES_SOURCE, otherwise = "`source.exclude`", example = "public.logs")]
        pub exclude: Option<Vec<TablePattern>>,
        /// Per-server override
        #[key(requires = POSTGRES_SOURCE, otherwise = "`source.rename`", example = "a.* -> b.*")]
        pub rename: Option<Vec<Rename>>,
        /// The replica's name for this source's `public`, and the prefix of its other schemas; set
        /// it on all servers or on none
        #[key(requires = FOLLOWING, example = "billing")]
        pub schema: Option<String>,
        /// Where the source's functions find unqualified names
        #[key(requires = FOLLOWING, requires = SCHEMA_PER_SOURCE)]
        #[key(otherwise = "`$user`, `public`", example = "$user,public")]
        pub search_path: Vec<String>,
        /// Tablet name on its server
        #[key(requires = CDC_SOURCE, otherwise = "the stream's name", example = "a")]
        pub tablet: Option<String>,
        /// Allows unencrypted, unauthenticated non-loopback connections
        pub insecure: bool,
        /// The files for an `https` URL
        #[key(requires = CDC_SOURCE)]
        pub tls: Option<ClientTls>,
    }

    /// `[[source.shared]]`.
    pub struct SharedTables {
        /// The tables, as in `source.exclude`
        #[key(required, example = "public.schema_migrations")]
        pub tables: Vec<TablePattern>,
        /// Name of the server whose rows count
        #[key(required, example = "shard-a")]
        pub server: String,
    }
}

impl Source {
    /// Returns which columns stay out of the replica.
    #[must_use]
    pub fn column_policy(&self) -> ColumnPolicy {
        ColumnPolicy {
            excluded: self.exclude_columns.clone(),
            withholds_new: self.withhold_new_columns,
            admitted: self.admit_columns.clone(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SourceKind {
    Postgres,
    Cdc,
}

impl Word for SourceKind {
    const WORDS: &[(&str, Self)] = &[("postgres", Self::Postgres), ("cdc", Self::Cdc)];
    const NOUN: &str = "valid source kind";
}
