//! Every key of a configuration: its type, its default and what it is for. The check of a file's shape, the reading of
//! environment variables and the table in the documentation all come from this one list.

use super::value;
use std::borrow::Cow;
use std::fmt::Write;

/// What is logged where nobody says otherwise. The storage engine tells of every file that it opens.
pub const DEFAULT_FILTER: &str = "info,fjall=warn,lsm_tree=warn,tokio_postgres=warn,rskafka=off";

/// The TOML type of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Text,
    /// One of a few words, in any case.
    Word,
    /// A file or folder.
    Path,
    Integer,
    /// `true` or `false`.
    Flag,
    /// An array of strings; names separated by commas in the environment.
    Names,
}

impl Kind {
    /// As people call it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Text | Self::Word | Self::Path => "a string",
            Self::Integer => "an integer",
            Self::Flag => "true or false",
            Self::Names => "an array of strings",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ConfigKey {
    /// Dotted, `[]` standing for the number of an array's entry: `source.tablets[].url`.
    pub path: &'static str,
    pub kind: Kind,
    /// What stands when it is absent, as people read it.
    pub default: &'static str,
    /// What it is for.
    pub about: &'static str,
}

impl ConfigKey {
    /// Whether its value is a size or a duration.
    pub(super) fn has_unit(&self) -> bool {
        let examples = self.about.split('`').skip(1).step_by(2).chain([self.default]);
        let mut examples =
            examples.filter(|example| value::size(example).is_some() || value::duration(example).is_some());
        examples.next().is_some()
    }
}

const fn key(path: &'static str, kind: Kind, default: &'static str, about: &'static str) -> ConfigKey {
    ConfigKey { path, kind, default, about }
}

use Kind::{Flag, Integer, Names, Path, Text, Word};

const INSECURE: &str = "Allows unencrypted, unauthenticated connections beyond loopback";
const CERT: &str = "File of its certificate, in PEM, with the intermediate ones below it; read again when it changes";
const KEY: &str = "File of the certificate's private key, in PEM";
const CLIENT_CA: &str =
    "File of the authorities of the callers' certificates, in PEM: every caller needs a certificate from one of them";
const CA: &str = "File of the authorities of the server's certificate, in PEM";
const CONNECT_CERT: &str = "File of the certificate to show to the server, in PEM";
const SERVER_NAME: &str = "The name that the server's certificate must have";
const IDENTITY: &str = "A name in a caller's certificate: DNS, URI or mail; the common name where it has none of these";
const ROLE: &str = "What it may do: `viewer`, `operator` or `admin`";

pub const KEYS: &[ConfigKey] = &[
    key("data_dir", Path, "required", "Folder of the log and of embedded tablets"),
    key(
        "memory_budget",
        Text,
        "512MiB",
        "Memory limit for batches in progress: `256MiB`, `2GiB`; a tablet server has none",
    ),
    key("source.kind", Word, "required with tablets", "`postgres` or `cdc`"),
    key(
        "source.gid_pattern",
        Text,
        "known coordinators' gids, else the whole gid",
        "Which part of a gid names the transaction: a regular expression with a group `txn`, or `citus`, `pgdog`, `xa` (postgres)",
    ),
    key("source.clock_skew", Text, "500ms", "How far the servers' clocks may differ (postgres)"),
    key(
        "source.include",
        Names,
        "all",
        "Of the published tables only these: `schema.table`, a `*` in either part for anything; quote a schema name that contains a dot, `\"my.app\".table` (postgres)",
    ),
    key("source.exclude", Names, "none", "Not these tables, whatever is included (postgres)"),
    key(
        "source.rename",
        Names,
        "none",
        "Names at the replica: `shop.* -> public.*`; the first match counts (postgres)",
    ),
    key(
        "source.copy_rate",
        Text,
        "no limit",
        "Bytes a second that copies read from one server at most: `20MiB` (postgres)",
    ),
    key("source.copy_parallel", Integer, "2", "Tables of one server that are copied at once (postgres)"),
    key("source.poll", Names, "all", "The streams that this process pulls, by name"),
    key("source.servers[].name", Text, "required", "The stream's name: letters, digits, `_`, `-`, `.`"),
    key(
        "source.servers[].url",
        Text,
        "required",
        "`postgres://user@host:5432/database?sslmode=…`, or `http://host:port`, `https://host:port` (cdc; several with commas between)",
    ),
    key("source.servers[].publication", Text, "required", "The publication, which must exist (postgres)"),
    key("source.servers[].slot", Text, "required", "The replication slot, created when missing (postgres)"),
    key("source.servers[].password_file", Path, "none", "File that holds the password (postgres)"),
    key("source.servers[].include", Names, "source.include", "Replaces the source's list, for this server (postgres)"),
    key("source.servers[].exclude", Names, "source.exclude", "Replaces the source's list, for this server (postgres)"),
    key("source.servers[].rename", Names, "source.rename", "Replaces the source's list, for this server (postgres)"),
    key("source.servers[].tablet", Text, "the stream's name", "The tablet's name at its server (cdc)"),
    key("source.servers[].tls.ca", Path, "required with https", CA),
    key("source.servers[].tls.cert", Path, "required with https", CONNECT_CERT),
    key("source.servers[].tls.key", Path, "required with https", KEY),
    key("source.servers[].tls.server_name", Text, "the URL's host", SERVER_NAME),
    key("source.servers[].insecure", Flag, "false", INSECURE),
    key(
        "replica.kind",
        Word,
        "embedded",
        "`embedded` (tablets in this process), `grpc` (tablet servers) or `postgres` (a PostgreSQL server)",
    ),
    key("replica.tablet_count", Integer, "3", "How many embedded tablets; fixed when the log is made"),
    key(
        "replica.release",
        Word,
        "ordered",
        "`ordered`: readers see a consistent cut of the servers; `atomic`: whole transactions, in no promised order (postgres)",
    ),
    key(
        "replica.parts_within",
        Text,
        "10s",
        "How long a part of a marked transaction may take. Set it if applications write markers (atomic)",
    ),
    key(
        "replica.synchronous_commit",
        Flag,
        "true",
        "Whether a commit waits for the server's disk; if not, readers see an earlier state for a while after the server crashes (postgres)",
    ),
    key(
        "replica.missing_tables",
        Word,
        "stop",
        "Tables that the server lacks: `stop`, and list their SQL, or `create` (postgres)",
    ),
    key(
        "replica.missing_columns",
        Word,
        "stop",
        "Columns that the server lacks: `stop`, and list their SQL, or `add` (postgres)",
    ),
    key(
        "replica.tablets[].name",
        Text,
        "required",
        "The tablet's name at its server (grpc), or the server's (postgres)",
    ),
    key(
        "replica.tablets[].url",
        Text,
        "required",
        "`http://host:port` of the tablet server, or `https://host:port` (grpc); `postgres://user@host:5432/database?sslmode=…` (postgres)",
    ),
    key("replica.tablets[].password_file", Path, "none", "File that holds the password (postgres)"),
    key(
        "replica.tablets[].tables",
        Names,
        "every table that no other server names",
        "The tables that this server has, where there are several: `schema.table`, or `schema.*`; all servers but one name theirs, `[]` for one that has only its part of sharded ones (postgres)",
    ),
    key(
        "replica.tablets[].from_key",
        Text,
        "cut by hash",
        "The lowest value of the first key column that it holds; given for all tablets but the first, in rising order (grpc)",
    ),
    key(
        "replica.sharded[].tables",
        Names,
        "required",
        "Tables whose rows are spread over several servers by the first column of their key: `schema.table`, or `schema.*` (postgres)",
    ),
    key("replica.sharded[].servers", Names, "required", "The servers that have them, by name (postgres)"),
    key(
        "replica.sharded[].from_keys",
        Names,
        "cut by hash",
        "The lowest value of that column at each of these servers but the first, in rising order (postgres)",
    ),
    key("replica.tablets[].tls.ca", Path, "required with https", CA),
    key("replica.tablets[].tls.cert", Path, "required with https", CONNECT_CERT),
    key("replica.tablets[].tls.key", Path, "required with https", KEY),
    key("replica.tablets[].tls.server_name", Text, "the URL's host", SERVER_NAME),
    key("replica.tablets[].insecure", Flag, "false", INSECURE),
    key("replica.history", Text, "10m", "How long old versions of replicated rows can be read (embedded)"),
    key(
        "replica.read_cache",
        Text,
        "192MiB",
        "Memory for the rows that SQL scans, and those of tables of one's own (embedded)",
    ),
    key("local.schema", Text, "local", "The schema of the tables of one's own; no source may bring it"),
    key(
        "local.max_transaction_duration",
        Text,
        "60s",
        "After this time an open transaction is aborted. Outcomes and old versions are kept twice as long",
    ),
    key(
        "local.max_versions",
        Integer,
        "3",
        "Versions of a row that are kept meanwhile, beside those that a reader needs",
    ),
    key(
        "local.max_clock_offset",
        Text,
        "5m",
        "A leader whose clock is further behind the log's times gives no transaction ids",
    ),
    key("local.memory", Text, "2GiB", "Memory for the writes of all open transactions; more are refused"),
    key(
        "log.kind",
        Word,
        "sled",
        "The transaction log's engine: `sled`, `sqlite`, `postgres`, `etcd`, `object-store`, `kafka`, or `memory` (lost at exit; for tests)",
    ),
    key("log.path", Path, "`log` or `log.sqlite` in data_dir", "Where the log is kept (sled, sqlite)"),
    key(
        "log.url",
        Text,
        "required at a server",
        "`postgres://user@host:5432/database?sslmode=…`; `http://host:2379` or `https://…` (etcd); `kafka://host:9092` or `kafka+tls://…`; several hosts with commas between; `s3://bucket/folder`, `gs://…`, `az://…`, `file:///folder` (object-store)",
    ),
    key(
        "log.name",
        Text,
        "untorn_log",
        "The log's schema (postgres), key prefix (etcd), topic (kafka), or folder below the URL (object-store)",
    ),
    key("log.user", Text, "none", "Who logs in (etcd, kafka), or the access key's id (S3)"),
    key("log.password_file", Path, "none", "File that holds the password, or the secret access key (S3)"),
    key("log.sasl", Word, "scram-sha-512", "How the user logs in: `scram-sha-512`, `scram-sha-256` or `plain` (kafka)"),
    key(
        "log.endpoint",
        Text,
        "Amazon's",
        "`https://host:port` or `http://host:port` of another S3 server (object-store)",
    ),
    key("log.region", Text, "AWS_REGION, else us-east-1", "The bucket's region at S3 (object-store)"),
    key(
        "log.compact",
        Flag,
        "true",
        "Whether untorn compacts the history of the whole cluster; turn it off where something else does (etcd)",
    ),
    key("log.tls.ca", Path, "the system's authorities", CA),
    key("log.tls.cert", Path, "none", CONNECT_CERT),
    key("log.tls.key", Path, "required with a certificate", KEY),
    key("log.insecure", Flag, "false", INSECURE),
    key("leader.listen", Text, "off", "`host:port` that serves the transaction leader to pullers in other processes"),
    key(
        "leader.url",
        Text,
        "in this process",
        "`http://host:port` or `https://host:port` of the transaction leader: this process only pulls streams. With standbys: all of them, with commas between",
    ),
    key(
        "leader.tls.cert",
        Path,
        "no TLS",
        "With `leader.listen` its certificate, with `leader.url` the one to show, in PEM",
    ),
    key("leader.tls.key", Path, "required with TLS", KEY),
    key(
        "leader.tls.client_ca",
        Path,
        "required with TLS",
        "With `leader.listen`: file of the authorities of the callers' certificates",
    ),
    key(
        "leader.tls.ca",
        Path,
        "required with https",
        "With `leader.url`: file of the authorities of the leader's certificate",
    ),
    key(
        "leader.tls.server_name",
        Text,
        "the URL's host",
        "With `leader.url`: the name that the leader's certificate must have",
    ),
    key("leader.access[].identity", Text, "required", IDENTITY),
    key("leader.access[].role", Word, "required", ROLE),
    key("leader.insecure", Flag, "false", INSECURE),
    key("admin.listen", Text, "127.0.0.1:7100", "gRPC and HTTP: status, explain, scan, `/livez`, `/readyz`"),
    key("admin.tls.cert", Path, "no TLS", CERT),
    key("admin.tls.key", Path, "required with TLS", KEY),
    key("admin.tls.client_ca", Path, "required with TLS", CLIENT_CA),
    key("admin.access[].identity", Text, "required", IDENTITY),
    key("admin.access[].role", Word, "required", ROLE),
    key("admin.insecure", Flag, "false", INSECURE),
    key(
        "metrics.listen",
        Text,
        "127.0.0.1:9464; off for a tablet server",
        "`/metrics`, with `/livez` and `/readyz` beside it",
    ),
    key("metrics.tls.cert", Path, "no TLS", CERT),
    key("metrics.tls.key", Path, "required with TLS", KEY),
    key("metrics.tls.client_ca", Path, "required with TLS", CLIENT_CA),
    key("metrics.access[].identity", Text, "required", IDENTITY),
    key("metrics.access[].role", Word, "required", ROLE),
    key("metrics.insecure", Flag, "false", INSECURE),
    key("console.listen", Text, "off", "`host:port` of the console for PostgreSQL's clients"),
    key("console.http", Text, "off", "`host:port` of the console's `POST /sql` and `/ws`"),
    key(
        "console.users_file",
        Path,
        "no passwords",
        "File of users and their SCRAM verifiers; read again for each login",
    ),
    key("console.tls.cert", Path, "no TLS", CERT),
    key("console.tls.key", Path, "required with TLS", KEY),
    key(
        "console.tls.client_ca",
        Path,
        "required with TLS and no users",
        "File of the authorities of the callers' certificates, in PEM",
    ),
    key("console.access[].identity", Text, "required", "A user of `users_file`, or a name in a caller's certificate"),
    key("console.access[].role", Word, "required", ROLE),
    key("console.query_memory", Text, "256MiB", "What all queries together may hold, beside `memory_budget`"),
    key("console.insecure", Flag, "false", INSECURE),
    key(
        "tablet.listen",
        Text,
        "required",
        "A tablet server's file: `host:port` that serves TabletService and CdcService",
    ),
    key("tablet.names", Names, "required", "A tablet server's file: the tablets that it holds"),
    key(
        "tablet.wal_retention",
        Text,
        "1GiB",
        "A tablet server's file: WAL kept at most, per tablet, for readers that lag",
    ),
    key("tablet.history", Text, "10m", "A tablet server's file: how long old versions of replicated rows can be read"),
    key("tablet.read_cache", Text, "192MiB", "A tablet server's file: memory for the rows of tables of one's own"),
    key("tablet.tls.cert", Path, "no TLS", CERT),
    key("tablet.tls.key", Path, "required with TLS", KEY),
    key("tablet.tls.client_ca", Path, "required with TLS", CLIENT_CA),
    key("tablet.access[].identity", Text, "required", IDENTITY),
    key("tablet.access[].role", Word, "required", ROLE),
    key("tablet.insecure", Flag, "false", INSECURE),
    key("tracing.format", Word, "text", "Logs on standard error as `text` or `json`"),
    key("tracing.filter", Text, DEFAULT_FILTER, "What is logged, as in `info,untorn::source=debug`"),
];

/// Arrays with two names: an ordinary PostgreSQL server is a server to people, what a CDC service or a tablet server has is a tablet.
/// The first one stands in [`KEYS`].
pub const ENTRIES: [(&str, [&str; 2]); 2] = [("source", ["servers", "tablets"]), ("replica", ["tablets", "servers"])];

/// A path by the names that [`KEYS`] has.
fn as_listed(path: &str) -> Cow<'_, str> {
    for (section, [listed, other]) in ENTRIES {
        let below = path
            .strip_prefix(section)
            .and_then(|rest| rest.strip_prefix('.'))
            .and_then(|rest| rest.strip_prefix(other));
        if let Some(rest) = below.filter(|rest| rest.is_empty() || rest.starts_with(['.', '['])) {
            return Cow::Owned(format!("{section}.{listed}{rest}"));
        }
    }
    Cow::Borrowed(path)
}

/// The key of this path, `[]` standing for an entry's number.
#[must_use]
pub fn find(path: &str) -> Option<&'static ConfigKey> {
    let path = &*as_listed(path);
    KEYS.iter().find(|key| key.path == path)
}

/// Whether keys lie below this path.
#[must_use]
pub fn is_section(path: &str) -> bool {
    let path = &*as_listed(path);
    KEYS.iter().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

/// The one section that has a key of this name; none where there are several.
pub(super) fn elsewhere(name: &str) -> Option<&'static str> {
    let section = |key: &ConfigKey| match key.path.rsplit_once('.') {
        Some((section, last)) => (last == name).then_some(section),
        None => (key.path == name).then_some(""),
    };
    let mut sections = KEYS.iter().filter_map(section);
    sections.next().filter(|found| sections.next().is_none() && !found.ends_with(']'))
}

/// The names that may stand directly below a section (`""` is the file itself).
#[must_use]
pub fn names_below(section: &str) -> Vec<&'static str> {
    let section = &*as_listed(section);
    let mut names: Vec<&str> = Vec::new();
    for key in KEYS {
        let below = if section.is_empty() {
            Some(key.path)
        } else {
            key.path.strip_prefix(section).and_then(|rest| rest.strip_prefix('.'))
        };
        let name = below.map(|rest| rest.split(['.', '[']).next().unwrap_or(rest));
        if let Some(name) = name.filter(|name| !names.contains(name)) {
            names.push(name);
        }
    }
    names
}

/// The keys as a Markdown table, for the documentation.
#[must_use]
pub fn markdown() -> String {
    let mut out = String::from("| key | type | default | what it is for |\n|---|---|---|---|\n");
    for key in KEYS {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "| `{}` | {} | {} | {} |", key.path, key.kind.name(), key.default, key.about);
    }
    out
}
