//! Builds an applier's components from the configuration.

use super::data_dir::absolute;
use super::{CommandError, staging};
use rand::{RngCore, SeedableRng};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use untorn_api::access::{Address, ClientFiles, Keyring};
use untorn_api::source::Source;
use untorn_api::tablet::TabletLeader;
use untorn_api::txn_log::TransactionLog;
use untorn_applier::leader::grpc::GrpcLeader;
use untorn_applier::{Components, CopyOptions, Leadership, NamedTablet, Tablets};
use untorn_core::coordinator::Settings;
use untorn_core::limits::{APPLY_WINDOW, TRANSACTION_BUDGET_BYTES};
use untorn_core::record::Key;
use untorn_daemon::config::{
    CdcTabletConfig, DaemonConfig, LeaderConfig, PostgresReplicaConfig, PostgresSourceConfig,
    ReplicaConfig, SourceConfig,
};
use untorn_daemon::limits::COPY_PARALLEL;
use untorn_daemon::slots::RemovedServers;
use untorn_daemon::standby::{CandidateConfig, Profile};
use untorn_pg_client::Target;
use untorn_replica::servers::Servers;
use untorn_replica::{self as replica, PostgresReplica};
use untorn_source::limits::SLOT_LOCK_TIMEOUT;
use untorn_source::postgres::{
    GidPattern, GidWatch, LastResponse, PostgresSource, ReplicaStandby, SourceOptions,
};
use untorn_store::embedded::{self, Storage};
use untorn_store::engine::{TabletOptions, Worker};
use untorn_store::grpc::GrpcTablet;
use untorn_txn_log as txn_log;
use untorn_txn_log::EngineConfig;

/// Builds the components of an applier. `spawn` runs a storage worker on its own thread.
pub(super) fn components(
    config: &DaemonConfig,
    keys: &mut Keyring,
    spawn: &impl Fn(Worker) -> io::Result<()>,
) -> Result<Components, CommandError> {
    let tablets = tablets(config, keys, spawn)?;
    let leadership = leadership(config, keys)?;
    Ok(assemble(config, tablets, leadership, sources(config, keys, |_, source| source)?))
}

/// Like `components`, but for a daemon on a shared transaction log, which builds a new applier for
/// each term as leader.
pub(super) fn candidacy(
    config: &DaemonConfig,
    log: &EngineConfig,
    removed: Arc<RemovedServers>,
    keys: &mut Keyring,
    spawn: &impl Fn(Worker) -> io::Result<()>,
) -> Result<CandidateConfig, CommandError> {
    let open_replica = staging::for_each_term(config)?;
    let tablets = match open_replica {
        Some(_) => Tablets::new([], false),
        None => tablets(config, keys, spawn)?,
    };
    // The candidate needs no sessions of its own while the servers respond to its applier.
    let mut responses = Vec::new();
    let pinged = sources(config, keys, |_, source| {
        let response = LastResponse::default();
        responses.push(response.clone());
        source.relying_on(response)
    })?;
    let components = {
        let config = config.clone();
        move |leadership, tablets| {
            let sources = sources(&config, &mut Keyring::default(), |index, source| {
                source.reporting_to(responses.get(index).cloned().unwrap_or_default())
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
        sources: pinged,
        removed,
        components: Box::new(components),
    })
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

fn leadership(config: &DaemonConfig, keys: &mut Keyring) -> Result<Leadership, CommandError> {
    Ok(match &config.leader {
        LeaderConfig::InProcess { log, .. } => {
            Leadership::Local { log: log_engine(log)?, settings: settings(config) }
        }
        LeaderConfig::Remote { urls, tls } => {
            let mut addresses = urls.iter().map(|url| address(url, tls.as_ref(), keys));
            let first =
                addresses.next().ok_or_else(|| CommandError::of("leader.url is empty"))??;
            let leader = GrpcLeader::among(first, addresses.collect::<Result<_, _>>()?)
                .map_err(CommandError::of)?;
            Leadership::Remote(Arc::new(leader))
        }
    })
}

/// Returns a server's address with its TLS keys.
fn address(
    url: &str,
    tls: Option<&ClientFiles>,
    keys: &mut Keyring,
) -> Result<Address, CommandError> {
    let loaded = tls.map(|files| keys.client(files.clone())).transpose();
    Ok(Address::new(url, loaded.map_err(CommandError::of)?))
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
pub(super) fn settings(config: &DaemonConfig) -> Settings {
    let clock_skew_micros = match &config.source {
        SourceConfig::Postgres(source) => {
            u64::try_from(source.clock_skew.as_micros()).unwrap_or(u64::MAX)
        }
        _ => 0,
    };
    let read_directly = matches!(config.replica, ReplicaConfig::Postgres(_));
    // With a leader listener, a remote puller may have a source, and that source must be of this
    // transaction log's kind.
    let pulls_itself = matches!(config.leader, LeaderConfig::InProcess { listen: None, .. });
    let is_without_source = pulls_itself && matches!(config.source, SourceConfig::None);
    Settings {
        commit_order: config.commit_order(),
        clock_skew_micros,
        parts_within: config.parts_within,
        discovery_interval: match &config.source {
            SourceConfig::Postgres(source) => source.discovery_interval,
            _ => None,
        },
        holds: config.hold,
        follows_schema: matches!(&config.replica, ReplicaConfig::Postgres(replica) if replica.follow_schema),
        max_transactions: usize::try_from(config.memory_budget / TRANSACTION_BUDGET_BYTES)
            .unwrap_or(usize::MAX)
            .max(APPLY_WINDOW),
        source_column: matches!(&config.replica, ReplicaConfig::Postgres(replica) if replica.source_column),
        read_directly,
        is_without_source,
        local: config.local.clone(),
        data_dir: absolute(&config.data_dir).display().to_string(),
        config_file: config.file.as_ref().map(|file| absolute(file).display().to_string()),
        ..Settings::default()
    }
}

pub(super) fn log_engine(log: &EngineConfig) -> Result<Box<dyn TransactionLog>, CommandError> {
    txn_log::engine(log.clone()).map_err(|error| {
        CommandError::Failed(format!("could not open the transaction log: {error}"))
    })
}

/// Returns the replica tablets as they appear in the transaction log's map: each one's name and, if
/// they are partitioned by range, its first key.
pub(super) fn tablet_names(config: &DaemonConfig) -> Vec<(String, Option<Vec<u8>>)> {
    match &config.replica {
        ReplicaConfig::Embedded { tablet_count } => {
            (1..=*tablet_count).map(|number| (format!("replica-{number}"), None)).collect()
        }
        ReplicaConfig::Postgres(server) => vec![(server.name(), None)],
        ReplicaConfig::Grpc(tablets) => {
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

pub(super) fn tablets(
    config: &DaemonConfig,
    keys: &mut Keyring,
    spawn: &impl Fn(Worker) -> io::Result<()>,
) -> Result<Tablets, CommandError> {
    match &config.replica {
        // A process that only pulls has no tablets: an embedded replica is in the leader's process.
        ReplicaConfig::Embedded { .. } => {
            let names: Vec<_> = tablet_names(config).into_iter().map(|(name, _)| name).collect();
            let named: Vec<&str> = names.iter().map(String::as_str).collect();
            let opened = embedded::open(
                &config.data_dir.join("tablets"),
                &named,
                tablet_options(config.history, config.read_cache),
            );
            let (engines, workers) = opened.map_err(CommandError::of)?;
            for worker in workers {
                spawn(worker).map_err(|error| {
                    CommandError::Failed(format!("could not start a tablet thread: {error}"))
                })?;
            }
            let tablets = names.into_iter().zip(engines).map(|(name, engine)| {
                let leader: Arc<dyn TabletLeader> = Arc::new(engine);
                NamedTablet { name, from_key: None, leader }
            });
            Ok(Tablets::new(tablets.collect::<Vec<_>>(), true))
        }
        ReplicaConfig::Postgres(server) => {
            let storage = staging::open(config, server, Arc::default())?;
            postgres_replica(config, server, storage, spawn)
        }
        ReplicaConfig::Grpc(tablets) => {
            let remote =
                tablets.iter().zip(tablet_names(config)).map(|(tablet, (name, from_key))| {
                    let leader = GrpcTablet::new(
                        address(&tablet.url, tablet.tls.as_ref(), keys)?,
                        &tablet.name,
                    )
                    .map_err(|error| {
                        CommandError::Failed(format!("replica tablet {:?}: {error}", tablet.name))
                    })?;
                    let leader: Arc<dyn TabletLeader> = Arc::new(leader);
                    Ok(NamedTablet { name, from_key, leader })
                });
            Ok(Tablets::new(remote.collect::<Result<Vec<_>, CommandError>>()?, false))
        }
    }
}

/// Returns the options for tablets that retain versions for `history_retention` and may be the
/// source of a downstream replica.
pub(super) fn tablet_options(history_retention: Duration, read_cache: u64) -> TabletOptions {
    let history = Some(rand::rngs::SmallRng::from_os_rng().next_u64());
    TabletOptions {
        history,
        keep_age: Some(history_retention),
        read_cache,
        ..TabletOptions::default()
    }
}

pub(super) fn replica_servers(replica: &PostgresReplicaConfig) -> Result<Servers, CommandError> {
    let targets = replica.servers.iter().enumerate().map(|(i, server)| {
        let target = Target::parse(&server.name, server.url.expose(), server.password_file.clone());
        let target = target.map(|target| target.on_timeline(server.timeline.clone()));
        target.map_err(|error| CommandError::Failed(format!("{}[{i}].url: {error}", replica.key)))
    });
    Ok(Servers::new(targets.collect::<Result<_, CommandError>>()?, replica.placement()))
}

fn replica_options(replica: &PostgresReplicaConfig) -> replica::ReplicaOptions {
    let missing = replica::MissingPolicy {
        create_tables: replica.create_tables,
        add_columns: replica.add_columns,
        adopts_rows: replica.adopts_rows,
        ..Default::default()
    };
    replica::ReplicaOptions {
        synchronous_commit: replica.synchronous_commit,
        missing,
        rejects_writes: replica.reject_writes,
        refreshes_views: replica.refresh_views,
        cancel_readers_after: replica.cancel_readers_after,
        direct_copy_from: replica.direct_copy_from,
        standby_readers: replica.standby_readers,
        sessions: replica.apply_sessions,
    }
}

/// Builds the single replica tablet that stands for the PostgreSQL replica servers.
pub(super) fn postgres_replica(
    config: &DaemonConfig,
    replica: &PostgresReplicaConfig,
    staging: Storage,
    spawn: &impl Fn(Worker) -> io::Result<()>,
) -> Result<Tablets, CommandError> {
    let name = replica.name();
    let servers = replica_servers(replica)?;
    let opened = embedded::start_on([(&*name, staging)], TabletOptions::default());
    let (engines, workers) = opened.map_err(CommandError::of)?;
    for worker in workers {
        spawn(worker).map_err(|error| {
            CommandError::Failed(format!("could not start the staging thread: {error}"))
        })?;
    }
    let sources = source_targets(config)?;
    let tablets = engines.into_iter().map(|engine| {
        let tablet = PostgresReplica::new(engine, servers.clone(), replica_options(replica));
        let leader: Arc<dyn TabletLeader> = Arc::new(if replica.follow_schema {
            tablet.following(sources.clone(), Arc::clone(&replica.schemas))
        } else {
            tablet
        });
        NamedTablet { name: name.clone(), from_key: None, leader }
    });
    Ok(Tablets::new(tablets.collect::<Vec<_>>(), true))
}

pub(super) fn source_targets(config: &DaemonConfig) -> Result<Vec<Target>, CommandError> {
    let SourceConfig::Postgres(source) = &config.source else { return Ok(Vec::new()) };
    let targets = source.tablets.iter().map(|server| {
        Target::parse(&server.name, server.url.expose(), server.password_file.clone())
            .map(|target| target.watched_by(server.watcher.clone()))
    });
    targets.collect::<Result<_, _>>().map_err(CommandError::of)
}

fn replica_standby(config: &DaemonConfig) -> Result<Option<Arc<ReplicaStandby>>, CommandError> {
    let ReplicaConfig::Postgres(replica) = &config.replica else { return Ok(None) };
    let server = replica_servers(replica)?.targets().next().cloned();
    Ok(server
        .zip(replica.standby.clone())
        .map(|(server, name)| Arc::new(ReplicaStandby::new(server, name))))
}

/// `adapt` receives each PostgreSQL server's source, and its index.
fn sources(
    config: &DaemonConfig,
    keys: &mut Keyring,
    mut adapt: impl FnMut(usize, PostgresSource) -> PostgresSource,
) -> Result<Vec<Arc<dyn Source>>, CommandError> {
    match &config.source {
        SourceConfig::None => Ok(Vec::new()),
        SourceConfig::Postgres(source) => {
            let standby = replica_standby(config)?;
            let shared = |(index, source)| -> Arc<dyn Source> {
                Arc::new(adapt(index, source).waiting_for(standby.clone()))
            };
            Ok(postgres(source)?.into_iter().enumerate().map(shared).collect())
        }
        SourceConfig::Cdc(tablets) => {
            let sources = CdcTabletConfig::sources(tablets, keys).map_err(CommandError::Failed)?;
            Ok(sources.into_iter().map(|source| Arc::new(source) as _).collect())
        }
    }
}

/// Builds the source tablets of a PostgreSQL source.
pub(super) fn postgres(source: &PostgresSourceConfig) -> Result<Vec<PostgresSource>, CommandError> {
    let gids =
        source.gid_pattern.as_deref().map_or_else(|| Ok(GidPattern::default()), GidPattern::parse);
    let gids =
        gids.map_err(|error| CommandError::Failed(format!("source.gid_pattern: {error}")))?;
    let gid_watch = GidWatch::default();
    let build = |tablet: &untorn_daemon::config::PostgresTabletConfig| {
        let options = SourceOptions {
            name: tablet.name.clone(),
            url: tablet.url.expose().to_owned(),
            password_file: tablet.password_file.clone(),
            publication: tablet.publication.clone(),
            slot: tablet.slot.clone(),
            tables: Arc::clone(&tablet.tables),
            gids: gids.clone(),
            gid_watch: gid_watch.clone(),
            slot_lock_timeout: SLOT_LOCK_TIMEOUT,
        };
        let source = PostgresSource::new(options).map_err(CommandError::Failed)?;
        Ok(source.watched_by(tablet.watcher.clone()))
    };
    source.tablets.iter().map(build).collect()
}
