//! `untorn tablet`: a tablet server. It serves its tablets to an applier, and their change records
//! to downstream consumers.
//!
//! A tablet server keeps shards of the built-in store in a process of its own. It decides nothing:
//! pullers send it provisional records, and the transaction leader sends it decisions.

use crate::components::tablet_options;
use crate::data_dir::DataDir;
use crate::engines::spawn_worker;
use crate::error::ServiceError;
use crate::listeners::bind;
use crate::signals::{Signals, wait_until_set};
use futures::future::{LocalBoxFuture, join_all};
use std::sync::Arc;
use tokio::sync::watch;
use untorn_api::access::Keyring;
use untorn_api::metrics;
use untorn_api::tablet::TabletLeader;
use untorn_api::tablet::change_log::ChangeLog;
use untorn_control::admin::health::Health;
use untorn_control::admin::server;
use untorn_control::config::TabletServerConfig;
use untorn_store::embedded;
use untorn_store::engine::{TabletOptions, TabletWals};

/// Serves until a signal arrives.
///
/// # Errors
/// A human-readable description of what failed, at startup or later.
pub fn run(config: TabletServerConfig) -> LocalBoxFuture<'static, Result<(), ServiceError>> {
    Box::pin(async move {
        let mut signals = Signals::new()?;
        let recorder =
            metrics::install().map_err(|error| ServiceError::other(format!("metrics: {error}")))?;

        // Bind the ports first, so that a second server with the same configuration fails before it
        // touches the data directory.
        let mut keys = Keyring::default();
        let listener = bind("tablet.listen", &config.listen, &mut keys).await?;
        let metrics_listener = match &config.metrics {
            Some(listen) => Some(bind("metrics.listen", listen, &mut keys).await?),
            None => None,
        };

        let data_dir = DataDir::open(&config.data_dir)?;
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(data_dir.report_space());

        // Open and recover the tablets. Their WAL has the change records for downstream consumers.
        let names: Vec<&str> = config.names.iter().map(String::as_str).collect();
        let options = TabletOptions {
            wal: true,
            wal_bytes: config.wal_retention,
            ..tablet_options(config.history, config.read_cache)
        };
        let opened = embedded::open(&config.data_dir.join("tablets"), &names, options);
        let (engines, workers) = opened.map_err(|error| data_dir.storage_error(error))?;
        for worker in workers {
            spawn_worker(worker).map_err(ServiceError::TabletThread)?;
        }

        // `DataDir::open` deleted the reserve file to make room for recovery, which is now over.
        data_dir.finish_recovery();

        let watched_engine = engines.first().cloned();
        let maintained = engines.clone();
        let maintenance = async {
            join_all(maintained.iter().map(TabletLeader::run_background_work)).await;

            // The end of the background work must not end the `select!` below.
            std::future::pending::<()>().await;
        };

        let leaders = engines.iter().map(|engine| engine.clone().into_leader());
        let tablets = config.names.iter().cloned().zip(leaders).collect();
        let wals: Arc<dyn ChangeLog> = Arc::new(TabletWals::new(engines));

        let (stop, stopped) = watch::channel(false);
        let until_stopped = || wait_until_set(stopped.clone());
        let health = Health::default();
        health.set_running(None);
        let serve = untorn_store::server::serve(listener, tablets, Some(wals), until_stopped());
        let export = async {
            match metrics_listener {
                Some(metrics_listener) => {
                    server::metrics(
                        metrics_listener,
                        recorder,
                        health.clone(),
                        keys,
                        until_stopped(),
                    )
                    .await
                }
                None => {
                    until_stopped().await;
                    Ok(())
                }
            }
        };

        // After an I/O error, the process must exit and recover from disk (rule "failed barrier").
        let storage_failure = async {
            match watched_engine {
                Some(engine) => engine.failed().await,
                None => std::future::pending().await,
            }
        };

        tracing::info!(
            listen = %config.listen,
            tablets = %config.names.join(", "),
            "the tablet server is running"
        );
        // The first signal stops the listeners, which ends the first branch below.
        let second_signal = async {
            signals.terminated().await;
            health.set_draining();
            stop.send_replace(true);
            signals.terminated().await;
        };
        tokio::select! {
            (served, exported) = async { tokio::join!(serve, export) } => {
                served.map_err(|error| listener_failed("tablet", &error))?;
                exported.map_err(|error| listener_failed("metrics", &error))
            }
            cause = storage_failure => Err(data_dir.storage_error(cause)),
            () = maintenance => Ok(()),
            () = second_signal => Err(ServiceError::SecondSignal),
        }
    })
}

fn listener_failed(name: &str, error: &dyn std::fmt::Display) -> ServiceError {
    ServiceError::other(format!("the {name} listener failed: {error}"))
}
