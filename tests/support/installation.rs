//! The ways to install untorn. Tests use what `untorn init` sets up, unless they name a variant.

use crate::daemon::{Daemon, binary_path, source_of};
use crate::postgres::{Postgres, client_programs};
use crate::replica::by_hand;
use crate::schema;
use std::path::Path;
use untorn_harness::init::{Init, Initialized};

/// The name of a PostgreSQL replica's server in the configuration.
pub const REPLICA_NAME: &str = "reports";

/// A released set-up.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Variant {
    /// `untorn init --to`: the schema follows by event triggers, and the transaction log and the
    /// staged rows are on the replica's server.
    #[default]
    Init,
    /// `untorn init --no-event-triggers`.
    Polling,
    /// `untorn init --local-log`.
    LocalLog,
    /// A PostgreSQL replica whose configuration and tables an administrator maintains.
    Manual,
    /// Embedded tablets, with the transaction log in sled.
    Embedded,
    /// Embedded tablets, with the transaction log in SQLite.
    Sqlite,
    /// A tablet server.
    Tablets,
}

impl Variant {
    pub fn name(self) -> &'static str {
        match self {
            Self::Init => "init",
            Self::Polling => "polling",
            Self::LocalLog => "local-log",
            Self::Manual => "manual",
            Self::Embedded => "embedded",
            Self::Sqlite => "sqlite",
            Self::Tablets => "tablets",
        }
    }

    /// Returns the options of `untorn init`, if that sets this variant up.
    pub fn init_options(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Init => Some(&[]),
            Self::Polling => Some(&["--no-event-triggers"]),
            Self::LocalLog => Some(&["--local-log"]),
            Self::Manual | Self::Embedded | Self::Sqlite | Self::Tablets => None,
        }
    }

    pub fn follows_schema(self) -> bool {
        self.init_options().is_some()
    }

    /// Starts the server of a PostgreSQL replica, if this variant has one.
    pub async fn start_replica(self) -> Option<Postgres> {
        if self.follows_schema() || self == Self::Manual {
            Some(Postgres::start_replica().await)
        } else {
            None
        }
    }
}

/// Describes `untorn init` by a daemon's program. The sources are named `shard-a`, `shard-b`, …
pub fn init_of<'a>(daemon: &Daemon, sources: &[Postgres], replica: &Postgres) -> Init<'a> {
    let named =
        |(source, letter): (&Postgres, char)| format!("shard-{letter}={}", source.url("postgres"));
    Init {
        program: daemon.program(),
        pg_bin: client_programs(),
        sources: sources.iter().zip('a'..).map(named).collect(),
        replica: Some(format!("{REPLICA_NAME}={}", replica.url("postgres"))),
        options: &[],
    }
}

/// Runs `untorn init`, and gives the daemon the configuration that it has written. The errors of its
/// final check are left to the caller.
pub fn run_init(daemon: &Daemon, init: Init<'_>) -> Initialized {
    let result = tokio::task::block_in_place(|| init.run(daemon.directory()));
    let initialized = result.unwrap_or_else(|error| panic!("{error}"));
    daemon.reconfigure(&initialized.sections);
    initialized
}

/// Returns a daemon that `untorn init` has set up for these servers, without starting it.
pub fn init(sources: &[Postgres], replica: &Postgres) -> Daemon {
    let daemon = Daemon::new("");
    assert_eq!(run_init(&daemon, init_of(&daemon, sources, replica)).errors, None);
    daemon
}

/// A daemon that has not been started yet, and its replica.
pub struct Installation {
    pub daemon: Daemon,
    pub replica: Option<Postgres>,
    /// A tablet server, and its port.
    pub tablets: Option<(Daemon, u16)>,
}

impl Installation {
    /// The sources must have their tables, and the publication `untorn` unless `init` creates it.
    pub async fn new(variant: Variant, sources: &[Postgres]) -> Self {
        Self::of_program(&binary_path(), variant, sources).await
    }

    /// Like [`Self::new`], with another build of the program.
    pub async fn of_program(program: &Path, variant: Variant, sources: &[Postgres]) -> Self {
        let mut daemon = Daemon::new(&source_of(sources));
        daemon.set_program(program);
        let replica = variant.start_replica().await;
        let mut tablets = None;
        match (&replica, variant.init_options()) {
            (Some(replica), Some(options)) => {
                let init = Init { options, ..init_of(&daemon, sources, replica) };
                assert_eq!(run_init(&daemon, init).errors, None);
            }
            (Some(replica), None) => {
                replica.execute(&schema::dump(&sources[0])).await;
                daemon.reconfigure(&by_hand(replica, sources, ""));
            }
            (None, _) if variant == Variant::Tablets => {
                let names = ["r0", "r1"];
                let (_, port) = tablets.insert(Daemon::tablets_of(program, &names));
                let entries = names.map(|name| {
                    format!(
                        "[[replica.tablets]]\nname = '{name}'\nurl = 'http://127.0.0.1:{port}'\n"
                    )
                });
                daemon.add_keys("replica", &format!("kind = 'grpc'\n{}", entries.concat()));
            }
            (None, _) if variant == Variant::Sqlite => daemon.add_keys("log", "kind = 'sqlite'"),
            (None, _) => {}
        }
        Self { daemon, replica, tablets }
    }
}
