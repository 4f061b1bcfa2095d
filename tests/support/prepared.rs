//! Copies of servers on which `untorn init` has already run, which saves each test that command.
//!
//! The cached servers have no tables, and their daemon has never started. A test creates its schema
//! at the sources, and the daemon's first copy brings it to the replica. Tests of `init` or of the
//! first copy do not use this module.

use crate::cache::cached;
use crate::daemon::{Daemon, binary_path};
use crate::installation::{init_of, run_init};
use crate::postgres::{Postgres, programs_version, replica_programs, source_programs};
use futures::future::join_all;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use untorn_harness::init::Init;

const PASSWORD_FILES: [&str; 2] = ["untorn_reader.password", "untorn_writer.password"];
const SECTIONS_FILE: &str = "sections.toml";
const REPLICA_SETTINGS: &[&str] = &["track_commit_timestamp=on"];

/// An installation whose daemon has not been started yet.
pub struct Prepared {
    // Declared first, so that the daemon is dropped before its servers.
    pub daemon: Daemon,
    pub sources: Vec<Postgres>,
    pub replica: Postgres,
}

impl Prepared {
    /// Starts `count` sources and a replica, as `untorn init` with these options leaves them.
    pub async fn new(count: usize, options: &[&str]) -> Self {
        let mut hasher = DefaultHasher::new();
        (options, source_programs(), replica_programs()).hash(&mut hasher);
        let name = format!("installation-{count}-{:016x}", hasher.finish());
        let built_at = binary_path().metadata().and_then(|file| file.modified()).unwrap();
        let servers = [source_programs(), replica_programs()].map(|dir| programs_version(&dir));
        let runtime = tokio::runtime::Handle::current();
        let cache = tokio::task::block_in_place(|| {
            cached(&name, &format!("{built_at:?} {servers:?}"), |cache| {
                runtime.block_on(save(cache, count, options));
            })
        });

        let saved = |index: usize| cache.join(index.to_string());
        let sources =
            (0..count).map(|index| Postgres::start_copy(saved(index), source_programs(), &[]));
        let replica = Postgres::start_copy(saved(count), replica_programs(), REPLICA_SETTINGS);
        let (sources, replica) = tokio::join!(join_all(sources), replica);

        let mut sections = fs::read_to_string(cache.join(SECTIONS_FILE)).unwrap();
        for (index, server) in sources.iter().chain([&replica]).enumerate() {
            sections = sections.replace(&placeholder(index), &address(server));
        }
        let daemon = Daemon::new(&sections);
        copy_passwords(&cache, daemon.directory());
        Self { daemon, sources, replica }
    }

    /// Like [`Self::new`], and runs `schema` at each source.
    pub async fn with_schema(count: usize, schema: &str, options: &[&str]) -> Self {
        let prepared = Self::new(count, options).await;
        let Self { daemon, sources, replica } = &prepared;
        join_all(sources.iter().map(|source| source.execute(schema))).await;
        if needs_init(&sources[0]).await {
            let init = Init { options, ..init_of(daemon, sources, replica) };
            assert_eq!(run_init(daemon, init).errors, None);
        }
        prepared
    }
}

/// Whether a prepared source has got something for which a user would run `untorn init` again.
pub async fn needs_init(source: &Postgres) -> bool {
    source.execute(include_str!("needs_init.sql")).await == ["t"]
}

/// Runs `untorn init` on new servers, and stores them in `cache` by their numbers. The replica is
/// the last one.
async fn save(cache: &Path, count: usize, options: &[&str]) {
    let sources = join_all((0..count).map(|_| Postgres::start())).await;
    let replica = Postgres::start_replica().await;
    let daemon = Daemon::new("");
    let initialized = run_init(&daemon, Init { options, ..init_of(&daemon, &sources, &replica) });
    let mut sections = initialized.checked().unwrap();

    fs::create_dir(cache).unwrap();
    for (index, server) in sources.into_iter().chain([replica]).enumerate() {
        sections = sections.replace(&address(&server), &placeholder(index));
        server.save(&cache.join(index.to_string()));
    }
    fs::write(cache.join(SECTIONS_FILE), sections).unwrap();
    copy_passwords(daemon.directory(), cache);
}

fn address(server: &Postgres) -> String {
    format!("127.0.0.1:{}", server.port())
}

fn placeholder(index: usize) -> String {
    format!("<server {index}>")
}

fn copy_passwords(from: &Path, to: &Path) {
    for file in PASSWORD_FILES {
        fs::copy(from.join(file), to.join(file)).unwrap();
    }
}
