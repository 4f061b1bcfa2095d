//! The configuration as users write it: a struct for each section, and a field for each key.
//!
//! The parser, the sample and the manual's reference all come from these structs, so the fields'
//! doc comments are written for users. After a change, regenerate the last two with
//! `UNTORN_BLESS=1 tests/quick docs`.

mod conditions;
mod listeners;
mod log;
mod replica;
mod source;

pub use listeners::{
    Access, Admin, ClientTls, Console, ConsoleTls, Leader, LeaderTls, Metrics, ServerTls, Tablet,
};
pub use log::{Log, LogKind, LogTls};
pub use replica::{
    Local, MissingColumns, MissingTables, Placement, Preferred, Replica, ReplicaKind,
    ReplicaServer, ShardedTables, Staging, WayBack,
};
pub use source::{SharedTables, Source, SourceKind, SourceServer};

use super::keys::{Size, Word, sections};
use std::path::PathBuf;

sections! {
    /// A whole file.
    pub struct ConfigFile {
        /// Private directory for the token, the transaction log and embedded tablets
        #[key(required, example = "/var/lib/untorn")]
        pub data_dir: PathBuf,
        /// Memory limit for batches and waiting transactions; does not apply to tablet servers
        pub memory_budget: Size = Size(512 << 20),
        /// Where streams come from
        pub source: Source,
        /// Where rows are written
        pub replica: Replica,
        /// Tables that clients write directly
        pub local: Local,
        /// The opposite direction, for `untorn switchover`; `untorn init --way-back` prepares it
        pub way_back: Option<WayBack>,
        /// The transaction log. Standbys need it on a server
        pub log: Log,
        /// For pullers in separate processes
        pub leader: Option<Leader>,
        /// The listener for commands
        pub admin: Admin,
        /// The listener for monitoring. A tablet server has none without this section
        pub metrics: Metrics,
        /// The SQL console, in builds with the feature `console`
        pub console: Option<Console>,
        /// Makes this the file of a [tablet server](../guides/tablets.md), which otherwise
        /// uses only `data_dir`, `metrics` and `tracing`
        pub tablet: Option<Tablet>,
        /// Messages on standard error
        pub tracing: Tracing,
    }

    /// `[tracing]`.
    pub struct Tracing {
        /// Format of the messages
        pub format: TracingFormat = TracingFormat::Text,
        /// Log filter, such as `info,untorn::source=debug`
        // The storage engine logs every file that it opens.
        pub filter: String = "info,fjall=warn,lsm_tree=warn,tokio_postgres=warn".to_owned(),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TracingFormat {
    Text,
    Json,
}

impl Word for TracingFormat {
    const WORDS: &[(&str, Self)] = &[("text", Self::Text), ("json", Self::Json)];
}
