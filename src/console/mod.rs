//! The console: the replica's tables and the daemon's state for any PostgreSQL tool, and over HTTP and WebSocket.
//!
//! [`wire`] and [`http`] speak the protocols. Each client has a [`session`], which runs the [`statement`]s about itself and about the
//! daemon, and hands every other to the [`mod@engine`].

pub mod basic;
mod commands;
mod daemon;
pub mod database;
mod door;
pub mod engine;
pub mod error;
pub mod http;
mod listen;
mod registry;
pub mod replica;
pub mod session;
mod settings;
#[cfg(feature = "sql")]
pub mod sql;
pub mod statement;
pub mod values;
mod views;
pub mod wire;

pub use door::Door;
pub use listen::Listeners;

use crate::admin::Inspect;
use crate::config::ConsoleConfig;
use daemon::Daemon;
use engine::{Engine, View};
use error::{Result, SqlError};
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use registry::Registry;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio_util::sync::CancellationToken;

/// What all sessions share.
pub struct Console {
    engine: Arc<dyn Engine>,
    daemon: Arc<Daemon>,
    views: Vec<Arc<dyn View>>,
    door: Door,
    sessions: Registry,
    stopping: CancellationToken,
}

impl Console {
    /// # Errors
    /// The engine does not start.
    pub fn new(config: &ConsoleConfig, door: Door, inspect: Arc<dyn Inspect>) -> Result<Arc<Self>> {
        let daemon = Arc::new(Daemon::new(inspect, config.keys.clone()));
        let (engine, views) = (engine(config)?, views::all(&daemon));
        Ok(Arc::new(Self {
            engine,
            daemon,
            views,
            door,
            sessions: Registry::default(),
            stopping: CancellationToken::new(),
        }))
    }

    fn view(&self, name: &str) -> Result<Arc<dyn View>> {
        let missing = || SqlError::new("42P01", format!("relation \"untorn.{name}\" does not exist"));
        self.views.iter().find(|view| view.name() == name).cloned().ok_or_else(missing)
    }
}

#[cfg(feature = "sql")]
fn engine(config: &ConsoleConfig) -> Result<Arc<dyn Engine>> {
    Ok(Arc::new(sql::SqlEngine::new(usize::try_from(config.query_memory).unwrap_or(usize::MAX))?))
}

#[cfg(not(feature = "sql"))]
fn engine(_: &ConsoleConfig) -> Result<Arc<dyn Engine>> {
    Ok(Arc::new(basic::BasicEngine))
}

/// Since 1970.
fn now_micros() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or_default()
}

/// What nobody can guess.
fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    StdRng::from_os_rng().random()
}
