//! The conditions under which keys may be set. A key that would have no effect is an error, because
//! its author expects one.

use super::log::LogKind::{Etcd, Kafka, ObjectStore, Postgres, Sled, Sqlite};
use super::{ConfigFile, ReplicaKind, SourceKind, Staging};
use crate::config::keys::Condition;

const fn condition(text: &'static str, holds: fn(&ConfigFile) -> bool) -> Condition {
    Condition { text, holds }
}

/// It also holds without a source.
pub(super) const POSTGRES_SOURCE: Condition =
    condition(r#"`source.kind = "postgres"`"#, |file| file.source.kind != Some(SourceKind::Cdc));

pub(super) const CDC_SOURCE: Condition =
    condition(r#"`source.kind = "cdc"`"#, |file| file.source.kind == Some(SourceKind::Cdc));

pub(super) const ONE_SOURCE: Condition =
    condition("one source server", |file| file.source.servers.len() <= 1);

pub(super) const SCHEMA_PER_SOURCE: Condition = condition("a `schema` for each source", |file| {
    file.source.servers.iter().any(|server| server.schema.is_some())
});

pub(super) const FOLLOWING: Condition =
    condition("PostgreSQL on both sides, with `replica.follow_schema`", |file| {
        let has_postgres_source =
            file.source.kind == Some(SourceKind::Postgres) && !file.source.servers.is_empty();
        has_postgres_source
            && file.replica.kind == ReplicaKind::Postgres
            && file.replica.follow_schema
    });

pub(super) const EMBEDDED_REPLICA: Condition =
    condition(r#"`replica.kind = "embedded"`"#, |file| file.replica.kind == ReplicaKind::Embedded);

pub(super) const GRPC_REPLICA: Condition =
    condition(r#"`replica.kind = "grpc"`"#, |file| file.replica.kind == ReplicaKind::Grpc);

pub(super) const POSTGRES_REPLICA: Condition =
    condition(r#"`replica.kind = "postgres"`"#, |file| file.replica.kind == ReplicaKind::Postgres);

/// An empty array is allowed with any kind.
pub(super) const REMOTE_REPLICA: Condition =
    condition(r#"`replica.kind = "grpc"` or `"postgres"`"#, |file| {
        file.replica.kind != ReplicaKind::Embedded || file.replica.servers.is_empty()
    });

/// Following the schema includes creating missing tables and columns.
pub(super) const MANUAL_SCHEMA: Condition =
    condition("`replica.follow_schema = false`", |file| !file.replica.follow_schema);

pub(super) const SHARED_KEYS: Condition =
    condition("a replica without a source column", |file| !file.replica.source_column);

pub(super) const STAGED_ON_ONE_SERVER: Condition =
    condition(r#"one replica server, and `replica.staging = "log"`"#, |file| {
        file.replica.staging == Staging::Log && file.replica.servers.len() <= 1
    });

pub(super) const DISTRIBUTION_COLUMN: Condition =
    condition("`replica.distribution_column`", |file| file.replica.distribution_column.is_some());

pub(super) const CITUS_OR_SEVERAL_SERVERS: Condition =
    condition("several replica servers, or Citus with `replica.follow_schema`", |file| {
        file.replica.servers.len() > 1 || file.replica.follow_schema
    });

pub(super) const DISTRIBUTED: Condition =
    condition("several replica servers and `replica.distribution_column`", |file| {
        file.replica.is_distributed()
    });

/// The distribution column places every table, so it excludes the other ways to place them.
pub(super) const NOT_DISTRIBUTED: Condition =
    condition("a replica without a distribution column", |file| !file.replica.is_distributed());

pub(super) const DISTRIBUTED_SOURCES: Condition = condition(
    "several sources and `replica.distribution_column`, without `way_back.sharded`",
    |file| file.has_distributed_sources(),
);

pub(super) const LOCAL_LEADER: Condition = condition("`leader.listen`", |file| {
    file.leader.as_ref().is_none_or(|leader| leader.url.is_none())
});

pub(super) const REMOTE_LEADER: Condition = condition("`leader.url`", |file| {
    file.leader.as_ref().is_some_and(|leader| leader.url.is_some())
});

pub(super) const FILE_LOG: Condition = condition(r#"`log.kind = "sled"` or `"sqlite"`"#, |file| {
    matches!(file.log.kind, Sled | Sqlite)
});

pub(super) const SHARED_LOG: Condition =
    condition(r#"`log.kind = "postgres"`, `"etcd"`, `"object-store"` or `"kafka"`"#, |file| {
        matches!(file.log.kind, Postgres | Etcd | ObjectStore | Kafka)
    });

/// For PostgreSQL, the user and the TLS settings are in the URL.
pub(super) const THIRD_PARTY_LOG: Condition =
    condition(r#"`log.kind = "etcd"`, `"object-store"` or `"kafka"`"#, |file| {
        matches!(file.log.kind, Etcd | ObjectStore | Kafka)
    });

pub(super) const ETCD_LOG: Condition =
    condition(r#"`log.kind = "etcd"`"#, |file| file.log.kind == Etcd);

pub(super) const KAFKA_LOG: Condition =
    condition(r#"`log.kind = "kafka"`"#, |file| file.log.kind == Kafka);

pub(super) const OBJECT_STORE_LOG: Condition =
    condition(r#"`log.kind = "object-store"`"#, |file| file.log.kind == ObjectStore);

pub(super) const BUCKET_ON_S3: Condition =
    condition(r#"`log.url = "s3://…"` for an object store"#, |file| {
        file.log.kind != ObjectStore || file.log.url.starts_with("s3://")
    });

pub(super) const LOG_USER: Condition = condition("`log.user`", |file| file.log.user.is_some());

impl ConfigFile {
    /// Whether the replica's distribution column also divides the rows among the sources.
    pub(in crate::config) fn has_distributed_sources(&self) -> bool {
        let is_sharded = self.way_back.as_ref().is_some_and(|section| section.sharded.is_some());
        self.source.servers.len() > 1 && self.replica.is_distributed() && !is_sharded
    }
}
