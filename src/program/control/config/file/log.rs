//! The keys of `[log]`.

use super::conditions::{
    BUCKET_ON_S3, ETCD_LOG, FILE_LOG, KAFKA_LOG, LOG_USER, OBJECT_STORE_LOG, SHARED_LOG,
    THIRD_PARTY_LOG,
};
use crate::config::keys::{Word, sections};
use std::path::PathBuf;
use std::time::Duration;
use untorn_txn_log::SaslMechanism;

sections! {
    /// `[log]`.
    pub struct Log {
        /// The engine. `memory` is volatile, and only for tests
        pub kind: LogKind = LogKind::Sled,
        /// Transaction log location
        #[key(requires = FILE_LOG)]
        #[key(otherwise = "`log` or `log.sqlite` in `data_dir`", example = "/var/lib/untorn/log")]
        pub path: Option<PathBuf>,
        /// `postgres://user@host:5432/database?sslmode=…`; `http://host:2379` or `https://…` for
        /// etcd; `kafka://host:9092` or `kafka+tls://…`; `s3://bucket/path`, `gs://…`, `az://…` or
        /// `file:///path`. Separate multiple hosts with commas
        #[key(required, requires = SHARED_LOG, example = "postgres://untorn@127.0.0.1:5434/log")]
        pub url: String,
        /// Schema (postgres), key prefix (etcd), topic (kafka), or subdirectory of the URL
        /// (object-store)
        #[key(requires = SHARED_LOG)]
        pub name: String = "untorn_log".to_owned(),
        /// User name, or S3 access key ID
        #[key(requires = THIRD_PARTY_LOG, requires = BUCKET_ON_S3, example = "untorn")]
        pub user: Option<String>,
        /// File containing the password or S3 secret access key
        #[key(requires = SHARED_LOG, requires = BUCKET_ON_S3, example = "/etc/untorn/log.password")]
        pub password_file: Option<PathBuf>,
        /// SASL mechanism
        #[key(requires = KAFKA_LOG, requires = LOG_USER)]
        pub sasl: SaslMechanism = SaslMechanism::ScramSha512,
        /// `https://host:port` or `http://host:port` of an S3-compatible server, with commas
        /// between several
        #[key(requires = OBJECT_STORE_LOG, requires = BUCKET_ON_S3)]
        #[key(otherwise = "Amazon S3", example = "https://minio:9000")]
        pub endpoint: Option<String>,
        /// S3 bucket region
        #[key(requires = OBJECT_STORE_LOG, requires = BUCKET_ON_S3)]
        #[key(otherwise = "`AWS_REGION`, else us-east-1", example = "us-east-1")]
        pub region: Option<String>,
        /// Whether untorn compacts the entire cluster's history; disable if something else does
        #[key(requires = ETCD_LOG)]
        pub compact: bool = true,
        /// Time between a daemon's heartbeats
        #[key(requires = SHARED_LOG)]
        #[key(otherwise = "200ms; kafka 500ms; buckets 4s", example = "200ms")]
        pub heartbeat_interval: Option<Duration>,
        /// Wait before a request is repeated at the next address
        #[key(requires = SHARED_LOG)]
        #[key(otherwise = "750ms; kafka and buckets 2s", example = "750ms")]
        pub request_timeout: Option<Duration>,
        /// Silence after which this daemon is replaced, from three heartbeats to `30s`
        #[key(requires = SHARED_LOG)]
        #[key(otherwise = "1500ms; kafka 5s; buckets 12s", example = "1500ms")]
        pub takeover_after: Option<Duration>,
        /// Log outage after which a leader with a standby resigns
        #[key(requires = SHARED_LOG)]
        #[key(otherwise = "5s; kafka and buckets 30s", example = "5s")]
        pub resign_after: Option<Duration>,
        /// Allows unencrypted, unauthenticated non-loopback connections
        #[key(requires = SHARED_LOG)]
        pub insecure: bool,
        /// The files for an address with TLS
        #[key(requires = THIRD_PARTY_LOG)]
        pub tls: LogTls,
    }

    /// `[log.tls]`.
    pub struct LogTls {
        /// CA file for verifying the server
        #[key(otherwise = "the system's CAs", example = "/etc/untorn/tls/ca.crt")]
        pub ca: Option<PathBuf>,
        /// Client certificate file
        #[key(example = "/etc/untorn/tls/log.crt")]
        pub cert: Option<PathBuf>,
        /// Private key file
        #[key(otherwise = "required with a certificate", example = "/etc/untorn/tls/log.key")]
        pub key: Option<PathBuf>,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LogKind {
    Sled,
    Sqlite,
    Postgres,
    Etcd,
    ObjectStore,
    Kafka,
    Memory,
}

impl Word for LogKind {
    const WORDS: &[(&str, Self)] = &[
        ("sled", Self::Sled),
        ("sqlite", Self::Sqlite),
        ("postgres", Self::Postgres),
        ("etcd", Self::Etcd),
        ("object-store", Self::ObjectStore),
        ("kafka", Self::Kafka),
        ("memory", Self::Memory),
    ];
    const NOUN: &str = "transaction log engine";
}

impl Word for SaslMechanism {
    const WORDS: &[(&str, Self)] = &[
        ("scram-sha-512", Self::ScramSha512),
        ("scram-sha-256", Self::ScramSha256),
        ("plain", Self::Plain),
    ];
}
