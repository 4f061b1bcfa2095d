//! Builds an applier's components from the configuration: its sources, its replica tablets, and its
//! transaction log or remote leader. This is where the implementation of each interface is chosen.
//!
//! `run` calls `components` for a daemon that runs one applier, and `candidacy` for a daemon on a
//! shared log. The latter is a *candidate*: it alternates between standing by and *terms* as the
//! leader. Other commands use the smaller functions to get the same settings and logins as the
//! daemon.

use crate::data_dir::absolute;
use crate::engines::{log_engine, spawn_worker};
use crate::error::ServiceError;
use crate::staging;
use futures::{FutureExt, TryFutureExt};
use rand::Rng;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::access::{Address, ClientFiles, Keyring};
use untorn_api::source::Source;
use untorn_applier::leader::grpc::GrpcLeader;
use untorn_applier::{Components, CopyOptions, Leadership, NamedTablet, Tablets};
use untorn_control::config::{
    CdcTabletConfig, DaemonConfig, LeaderConfig, PostgresReplicaConfig, PostgresSourceConfig,
    ReplicaConfig, SourceConfig,
};
use untorn_control::limits::COPY_PARALLEL;
use untorn_control::slots::RemovedServers;
use untorn_control::standby::{CandidateConfig, OpenReplica, Profile};
use untorn_control::status::servers as health;
use untorn_core::coordinator::Settings;
use untorn_core::limits::{APPLY_WINDOW, BUILT_IN_BATCH_INTERVAL, TRANSACTION_BUDGET_BYTES};
use untorn_core::record::Key;
use untorn_pg_client::Target;
use untorn_replica::servers::Servers;
use untorn_replica::{self as replica, PostgresReplica};
use untorn_source::limits::SLOT_LOCK_TIMEOUT;
use untorn_source::postgres::{
    CatalogSession, GidPattern, PostgresSource, ReplicaStandby, SourceOptions,
};
use untorn_store::embedded::{self, Storage};
use untorn_store::engine::TabletOptions;
use untorn_store::grpc::GrpcTablet;
use untorn_txn_log::{EngineConfig, ServerConfig};

/// Builds the components of an applier.
pub fn components(config: &DaemonConfig, keys: &mut Keyring) -> Result<Components, ServiceError> {
    let tablets = tablets(config, keys)?;
    let leadership = leadership(config, keys)?;
    let sources = sources(config, keys, |_, source| source)?;
    Ok(assemble(config, tablets, leadership, sources))
}

/// Like `components`, but for a daemon on a shared transaction log, which builds a new applier for
/// each term as leader.
pub(crate) fn candidacy(
    config: &DaemonConfig,
    log: &EngineConfig,
    removed: Arc<RemovedServers>,
    servers: health::Servers,
    keys: &mut Keyring,
) -> Result<CandidateConfig, ServiceError> {
    let open_replica = replica_for_each_term(config)?;
    let tablets = match open_replica {
        // Each term opens its own tablets, so a standby has none.
        Some(_) => Tablets::new([], false),
        None => tablets(config, keys)?,
    };

    // The candidate pings the source servers, through sources of its own. Each shares its
    // session with the applier's source for the same server.
    let mut sessions = Vec::new();
    let pinged_sources = sources(config, keys, |_, source| {
        let session = CatalogSession::default();
        sessions.push(session.clone());
        source.relying_on(session)
    })?;

    // The candidate calls this function at the start of each term.
    let components = {
        let config = config.clone();
        move |leadership, tablets| {
            let sources = sources(&config, &mut Keyring::default(), |index, source| {
                source.reporting_to(sessions.get(index).cloned().unwrap_or_default())
            });
            Ok(assemble(&config, tablets, leadership, sources.map_err(|error| error.to_string())?))
        }
    };

    Ok(CandidateConfig {
        profile: Profile::new(&absolute(&config.data_dir), config.admin.address),
        log: log.clone(),
        settings: settings(config),
        tablets,
        partitioning: tablet_names(config),
        open_replica,
        replica_servers: match &config.replica {
            ReplicaConfig::Postgres(replica) => {
                replica_servers(replica)?.targets().cloned().collect()
            }
            _ => Vec::new(),
        },
        sources: pinged_sources,
        removed,
        components: Box::new(components),
        servers,
    })
}

/// Returns the function with which each term as leader opens the replica, if the staged rows are in
/// a journal on the log's server. Another leader may have written to that journal between terms.
///
/// Returns `None` for any other replica, which is opened once for all terms.
fn replica_for_each_term(config: &DaemonConfig) -> Result<Option<OpenReplica>, ServiceError> {
    let ReplicaConfig::Postgres(replica) = &config.replica else { return Ok(None) };
    if config.staging.is_none() {
        return Ok(None);
    }

    // The returned function owns the lock, so the scratch space stays locked between terms.
    let scratch_lock = staging::claim_scratch(config)?;
    let shared = Arc::new((config.clone(), replica.clone(), scratch_lock));
    let open_replica: OpenReplica = Box::new(move |is_fenced| {
        let shared = Arc::clone(&shared);
        let opened = staging::on_thread(move || {
            let (config, replica, _scratch_lock) = &*shared;
            let storage = staging::open(config, replica, is_fenced)?;
            postgres_replica(config, replica, storage)
        });
        opened.map_err(|error| error.to_string()).boxed()
    });
    Ok(Some(open_replica))
}

fn assemble(
    config: &DaemonConfig,
    tablets: Tablets,
    leadership: Leadership,
    sources: Vec<Arc<dyn Source>>,
) -> Components {
    Components {
        tablets,
        leadership,
        sources,
        pull: Some(config.poll.clone()),
        copy: copy_options(config),
        memory_budget: usize::try_from(config.memory_budget).unwrap_or(usize::MAX),
        owner: format!("untorn {} (process {})", env!("CARGO_PKG_VERSION"), std::process::id()),
    }
}

/// Returns the transaction log of a leader in this process, or the client of a remote leader.
fn leadership(config: &DaemonConfig, keys: &mut Keyring) -> Result<Leadership, ServiceError> {
    Ok(match &config.leader {
        LeaderConfig::InProcess { log, .. } => {
            Leadership::Local { log: log_engine(log)?, settings: settings(config) }
        }
        LeaderConfig::Remote { urls, tls } => {
            let Some((first_url, other_urls)) = urls.split_first() else {
                return Err(ServiceError::other("leader.url is empty"));
            };
            let first = address(first_url, tls.as_ref(), keys)?;
            let mut others = Vec::new();
            for url in other_urls {
                others.push(address(url, tls.as_ref(), keys)?);
            }
            let leader = GrpcLeader::among(first, others).map_err(ServiceError::other)?;
            Leadership::Remote(Arc::new(leader))
        }
    })
}

/// Returns a server's address with its TLS keys.
fn address(
    url: &str,
    tls: Option<&ClientFiles>,
    keys: &mut Keyring,
) -> Result<Address, ServiceError> {
    let loaded = tls.map(|files| keys.client(files.clone())).transpose();
    Ok(Address::new(url, loaded.map_err(ServiceError::other)?))
}

fn copy_options(config: &DaemonConfig) -> CopyOptions {
    match &config.source {
        SourceConfig::Postgres(source) => {
            CopyOptions { rate: source.copy_rate, parallel: source.copy_parallel }
        }
        _ => CopyOptions { rate: None, parallel: COPY_PARALLEL },
    }
}

/// Returns the coordinator settings with which this configuration's transaction log is replayed.
pub fn settings(config: &DaemonConfig) -> Settings {
    let postgres_source = match &config.source {
        SourceConfig::Postgres(source) => Some(source),
        _ => None,
    };
    let postgres_replica = match &config.replica {
        ReplicaConfig::Postgres(replica) => Some(replica),
        _ => None,
    };
    let transactions_in_budget =
        usize::try_from(config.memory_budget / TRANSACTION_BUDGET_BYTES).unwrap_or(usize::MAX);

    // An empty `[source]` does not prove that there is no source. If the leader has a listener,
    // remote pullers may bring their own.
    let pulls_itself = matches!(config.leader, LeaderConfig::InProcess { listen: None, .. });
    let is_without_source = pulls_itself && matches!(config.source, SourceConfig::None);

    Settings {
        commit_order: config.commit_order(),
        gids: postgres_source.map(|source| source.gids).unwrap_or_default(),
        parts_within: config.parts_within,
        discovery_interval: postgres_source.and_then(|source| source.discovery_interval),
        batch_interval: postgres_replica
            .map_or(BUILT_IN_BATCH_INTERVAL, |replica| replica.batch_interval),
        holds: config.hold,
        follows_schema: postgres_replica.is_some_and(|replica| replica.follow_schema),
        backfills: postgres_replica
            .is_some_and(|replica| replica.servers.len() == 1 && !replica.schemas.is_for_citus),
        max_transactions: transactions_in_budget.max(APPLY_WINDOW),
        staging_limit: postgres_replica.and_then(|replica| replica.staging_limit),
        source_column: postgres_replica.is_some_and(|replica| replica.source_column),
        read_directly: postgres_replica.is_some(),
        is_without_source,
        local: config.local.clone(),
        data_dir: absolute(&config.data_dir).display().to_string(),
        config_file: config.file.as_ref().map(|file| absolute(file).display().to_string()),
        ..Settings::default()
    }
}

/// Returns the replica tablets as they appear in the transaction log's map: each one's name and, if
/// they are partitioned by range, its first key.
pub(crate) fn tablet_names(config: &DaemonConfig) -> Vec<(String, Option<Vec<u8>>)> {
    match &config.replica {
        ReplicaConfig::Embedded { tablet_count } => {
            (1..=*tablet_count).map(|number| (format!("replica-{number}"), None)).collect()
        }
        ReplicaConfig::Postgres(server) => vec![(server.name(), None)],
        ReplicaConfig::Grpc(tablets) => {
            // With ranges, a tablet without `from_key` begins at the empty key, which sorts first.
            let by_range = tablets.iter().any(|tablet| tablet.from_key.is_some());
            let named = tablets.iter().map(|tablet| {
                let first = tablet.from_key.as_deref().unwrap_or_default();
                let from_key = by_range.then(|| match first {
                    "" => Vec::new(),
                    first => Key::from_columns([first.as_bytes()]).0.to_vec(),
                });
                (tablet.name.clone(), from_key)
            });
            named.collect()
        }
    }
}

/// Opens the replica's tablets, or creates the clients for those on tablet servers.
pub(crate) fn tablets(config: &DaemonConfig, keys: &mut Keyring) -> Result<Tablets, ServiceError> {
    match &config.replica {
        ReplicaConfig::Embedded { .. } => embedded_tablets(config),
        ReplicaConfig::Postgres(replica) => {
            let storage = staging::open(config, replica, Arc::default())?;
            postgres_replica(config, replica, storage)
        }
        ReplicaConfig::Grpc(configured) => {
            let mut tablets = Vec::new();
            for (tablet, (name, from_key)) in configured.iter().zip(tablet_names(config)) {
                let address = address(&tablet.url, tablet.tls.as_ref(), keys)?;
                let client = GrpcTablet::new(address, &name).map_err(|error| {
                    ServiceError::other(format!("replica tablet {name:?}: {error}"))
                })?;
                tablets.push(NamedTablet { name, from_key, leader: Arc::new(client) });
            }
            Ok(Tablets::new(tablets, false))
        }
    }
}

/// Opens the tablets in the data directory, and starts their threads.
fn embedded_tablets(config: &DaemonConfig) -> Result<Tablets, ServiceError> {
    let partitioning = tablet_names(config);
    let names: Vec<&str> = partitioning.iter().map(|(name, _)| name.as_str()).collect();
    let dir = config.data_dir.join("tablets");
    let options = tablet_options(config.history, config.read_cache);
    let (engines, workers) = embedded::open(&dir, &names, options).map_err(ServiceError::other)?;
    for worker in workers {
        spawn_worker(worker).map_err(ServiceError::TabletThread)?;
    }

    let mut tablets = Vec::new();
    for (name, engine) in names.into_iter().zip(engines) {
        tablets.push(NamedTablet {
            name: name.to_owned(),
            from_key: None,
            leader: engine.into_leader(),
        });
    }
    Ok(Tablets::new(tablets, true))
}

/// Returns the options for tablets that retain versions for `history_retention` and may be the
/// source of a downstream replica.
pub(crate) fn tablet_options(history_retention: Duration, read_cache: u64) -> TabletOptions {
    // Each startup begins a new history of the tablets' WAL, whose ID must differ from all earlier
    // ones.
    let history = Some(rand::make_rng::<rand::rngs::SmallRng>().next_u64());
    TabletOptions {
        history,
        keep_age: Some(history_retention),
        read_cache,
        ..TabletOptions::default()
    }
}

/// Returns the daemon's logins at the servers of a PostgreSQL replica, and how rows are placed on
/// them.
pub fn replica_servers(replica: &PostgresReplicaConfig) -> Result<Servers, ServiceError> {
    let mut targets = Vec::new();
    for (i, server) in replica.servers.iter().enumerate() {
        let target = Target::parse(&server.name, server.url.expose(), server.password_file.clone())
            .map_err(|error| ServiceError::other(format!("{}[{i}].url: {error}", replica.key)))?;
        targets.push(target.on_timeline(server.timeline.clone()));
    }
    Ok(Servers::new(targets, replica.placement()))
}

fn replica_options(
    config: &DaemonConfig,
    replica: &PostgresReplicaConfig,
) -> replica::ReplicaOptions {
    let mut own_consumers = Vec::new();
    if let SourceConfig::Postgres(source) = &config.source {
        for server in &source.tablets {
            own_consumers.extend([server.publication.clone(), server.slot.clone()]);
        }
    }
    let missing = replica::MissingPolicy {
        create_tables: replica.create_tables,
        guards_tables: replica.reject_writes,
        add_columns: replica.add_columns,
        adopts_rows: replica.adopts_rows,
        ..Default::default()
    };
    replica::ReplicaOptions {
        synchronous_commit: replica.synchronous_commit,
        missing,
        rejects_writes: replica.reject_writes,
        refreshes_views: replica.refresh_views,
        shared_keys: Arc::clone(&replica.shared_keys),
        cancel_readers_after: replica.cancel_readers_after,
        citus_table_locks: replica.citus_table_locks,
        direct_copy_from: replica.direct_copy_from,
        standby_readers: replica.standby_readers,
        sessions: replica.apply_sessions,
        window_bytes: usize::try_from(config.memory_budget / 4).unwrap_or(usize::MAX),
        prefetch_sessions: replica.prefetch_sessions,
        // A replica that merges shards may have to relax constraints, also after a drill.
        was_primary: config.way_back.as_ref().is_some_and(|way_back| {
            way_back.reversals % 2 == 1 || way_back.reversals > 0 && replica.distribution.is_some()
        }),
        own_consumers,
    }
}

/// Builds the single replica tablet that stands for the PostgreSQL replica servers.
fn postgres_replica(
    config: &DaemonConfig,
    replica: &PostgresReplicaConfig,
    staging: Storage,
) -> Result<Tablets, ServiceError> {
    let name = replica.name();
    let servers = replica_servers(replica)?;

    // One engine of the built-in store stages the rows until the servers have applied them.
    let opened = embedded::start_on(vec![(&*name, staging)], TabletOptions::default());
    let (engines, workers) = opened.map_err(ServiceError::other)?;
    for worker in workers {
        spawn_worker(worker).map_err(ServiceError::StagingThread)?;
    }

    let sources = source_targets(config)?;
    let mut tablets = Vec::new();
    for engine in engines {
        let mut tablet = PostgresReplica::new(
            engine.into_staging(),
            servers.clone(),
            replica_options(config, replica),
        );
        if replica.follow_schema {
            tablet = tablet.following(sources.clone(), Arc::clone(&replica.schemas));
        }
        tablets.push(NamedTablet { name: name.clone(), from_key: None, leader: Arc::new(tablet) });
    }
    Ok(Tablets::new(tablets, true))
}

/// Returns the daemon's logins at the PostgreSQL source servers, in the configuration's order.
pub fn source_targets(config: &DaemonConfig) -> Result<Vec<Target>, ServiceError> {
    let SourceConfig::Postgres(source) = &config.source else { return Ok(Vec::new()) };
    let targets = source.tablets.iter().map(|server| {
        Target::parse(&server.name, server.url.expose(), server.password_file.clone())
            .map(|target| target.watched_by(server.watcher.clone()))
    });
    targets.collect::<Result<_, _>>().map_err(ServiceError::other)
}

/// Begins to record the health of the configuration's PostgreSQL servers.
pub(crate) fn watch_servers(config: &DaemonConfig) -> Result<health::Servers, ServiceError> {
    let mut log = None;
    if let LeaderConfig::InProcess { log: EngineConfig::Shared(shared), .. } = &config.leader
        && let ServerConfig::Postgres(server) = &shared.server
    {
        // An invalid URL is reported when the log is opened.
        log = Target::parse("log", server.url.expose(), server.password_file.clone()).ok();
    }
    Ok(health::Servers::watch(source_targets(config)?, crate::direction::writers(config)?, log))
}

/// Returns the tracker of the replica's standby, which all sources share, or `None` if no standby
/// is configured.
fn replica_standby(config: &DaemonConfig) -> Result<Option<Arc<ReplicaStandby>>, ServiceError> {
    let ReplicaConfig::Postgres(replica) = &config.replica else { return Ok(None) };
    let servers = replica_servers(replica)?;
    let Some(server) = servers.targets().next() else { return Ok(None) };
    let Some(name) = &replica.standby else { return Ok(None) };
    Ok(Some(Arc::new(ReplicaStandby::new(server.clone(), name.clone()))))
}

/// Builds the source tablets. Those of PostgreSQL servers pass through `adapt`, with their index.
fn sources(
    config: &DaemonConfig,
    keys: &mut Keyring,
    mut adapt: impl FnMut(usize, PostgresSource) -> PostgresSource,
) -> Result<Vec<Arc<dyn Source>>, ServiceError> {
    match &config.source {
        SourceConfig::None => Ok(Vec::new()),
        SourceConfig::Postgres(source) => {
            let standby = replica_standby(config)?;
            let mut sources: Vec<Arc<dyn Source>> = Vec::new();
            for (index, source) in postgres_sources(source)?.into_iter().enumerate() {
                sources.push(Arc::new(adapt(index, source).waiting_for(standby.clone())));
            }
            Ok(sources)
        }
        SourceConfig::Cdc(tablets) => {
            let sources = CdcTabletConfig::sources(tablets, keys).map_err(ServiceError::other)?;
            Ok(sources.into_iter().map(|source| Arc::new(source) as _).collect())
        }
    }
}

/// Builds the source tablets of a PostgreSQL source.
pub fn postgres_sources(
    source: &PostgresSourceConfig,
) -> Result<Vec<PostgresSource>, ServiceError> {
    let gids = match &source.gid_pattern {
        Some(pattern) => GidPattern::parse(pattern)
            .map_err(|error| ServiceError::other(format!("source.gid_pattern: {error}")))?,
        None => GidPattern::default(),
    };

    let mut sources = Vec::new();
    for tablet in &source.tablets {
        let options = SourceOptions {
            name: tablet.name.clone(),
            url: tablet.url.expose().to_owned(),
            password_file: tablet.password_file.clone(),
            publication: tablet.publication.clone(),
            slot: tablet.slot.clone(),
            tables: Arc::clone(&tablet.tables),
            gids: gids.clone(),
            slot_lock_timeout: SLOT_LOCK_TIMEOUT,
        };
        let source = PostgresSource::new(options).map_err(ServiceError::other)?;
        sources.push(source.watched_by(tablet.watcher.clone()));
    }
    Ok(sources)
}
