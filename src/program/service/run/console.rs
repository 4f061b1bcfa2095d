//! The daemon's console. Its addresses are bound early, and it is served once the daemon can answer
//! queries.

use crate::data_dir::open_token;
use crate::error::ServiceError;
use crate::listeners::bind_address;
use std::io;
use std::sync::Arc;
use untorn_api::access::Keyring;
use untorn_console::{Authenticator, Console, Listeners};
use untorn_control::admin::Inspect;
use untorn_control::config::ConsoleConfig;

/// A console whose ports are bound, but which accepts no connections yet.
pub(super) struct BoundConsole {
    config: ConsoleConfig,
    authenticator: Authenticator,
    listeners: Listeners,
}

impl BoundConsole {
    /// Binds the console's addresses. Returns `None` if no console is configured.
    pub(super) async fn bind(
        config: Option<&ConsoleConfig>,
        keys: &mut Keyring,
    ) -> Result<Option<Self>, ServiceError> {
        let Some(config) = config else { return Ok(None) };
        let mut listeners = Listeners::default();
        if let Some(address) = config.listen {
            listeners.postgres = Some(bind_address("console.listen", address).await?);
        }
        if let Some(address) = config.http {
            listeners.http = Some(bind_address("console.http", address).await?);
        }
        let authenticator = match &config.token_dir {
            Some(data_dir) => Authenticator::with_token(&open_token(data_dir)?),
            None => Authenticator::new(config, keys).map_err(ServiceError::other)?,
        };
        Ok(Some(Self { config: config.clone(), authenticator, listeners }))
    }

    /// Serves the console's clients until `stop` completes.
    pub(super) async fn serve(
        self,
        inspect: Arc<dyn Inspect>,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let Self { config, authenticator, listeners } = self;
        let console = Console::new(&config, authenticator, inspect).map_err(io::Error::other)?;
        for (key, address) in config.addresses() {
            tracing::info!(key, %address, "the console is listening");
        }
        console.serve(listeners, Box::pin(stop)).await;
        Ok(())
    }
}
