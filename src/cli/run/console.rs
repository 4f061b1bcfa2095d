//! The daemon's console. Its addresses are bound early, and it is served once the daemon can answer
//! queries.

use super::{CommandError, bind_address};
use std::io;
use std::sync::Arc;
use untorn_api::access::Keyring;
use untorn_console::{Authenticator, Console, Listeners};
use untorn_daemon::admin::Inspect;
use untorn_daemon::config::ConsoleConfig;

pub(super) struct BoundConsole(Option<(ConsoleConfig, Authenticator, Listeners)>);

impl BoundConsole {
    pub(super) async fn bind(
        config: Option<&ConsoleConfig>,
        keys: &mut Keyring,
    ) -> Result<Self, CommandError> {
        let Some(config) = config else { return Ok(Self(None)) };
        let mut listeners = Listeners::default();
        if let Some(address) = config.listen {
            listeners.postgres = Some(bind_address("console.listen", address).await?);
        }
        if let Some(address) = config.http {
            listeners.http = Some(bind_address("console.http", address).await?);
        }
        Ok(Self(Some((
            config.clone(),
            Authenticator::new(config, keys).map_err(CommandError::of)?,
            listeners,
        ))))
    }

    pub(super) async fn serve(
        self,
        inspect: Arc<dyn Inspect>,
        stop: impl Future<Output = ()>,
    ) -> io::Result<()> {
        if let Some((config, authenticator, listeners)) = self.0 {
            let console =
                Console::new(&config, authenticator, inspect).map_err(io::Error::other)?;
            config
                .addresses()
                .for_each(|(key, address)| tracing::info!(key, %address, "the console listens"));
            Box::pin(console.serve(listeners, stop)).await;
        }
        Ok(())
    }
}
