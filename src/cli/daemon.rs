//! Finds the daemon that a command is meant for.

use super::confirm::ConfirmArgs;
use super::{CommandError, ConfigArgs, SYSTEM_CONFIG_FILE};
use clap::Args;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use untorn_api::access::{Address, ClientFiles, ClientKeys};
use untorn_daemon::admin::client::{AdminClient, ClientError};
use untorn_daemon::admin::installation::{self, Installation};
use untorn_daemon::config::{self, Configuration};

/// The connection to the daemon.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// The daemon's admin address [default: admin.listen of the configuration]
    #[arg(long, value_name = "URL", env = "UNTORN_ADMIN")]
    pub admin: Option<String>,
    /// The CA certificates for verifying the daemon (PEM), for an https address
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_CA", requires_all = ["tls_cert", "tls_key"])]
    pub tls_ca: Option<PathBuf>,
    /// The client certificate (PEM)
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_CERT", requires = "tls_ca")]
    pub tls_cert: Option<PathBuf>,
    /// The client certificate's private key (PEM)
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_KEY", requires = "tls_ca")]
    pub tls_key: Option<PathBuf>,
    /// The name that the daemon's certificate must have [default: the host in the address]
    #[arg(long, value_name = "NAME", env = "UNTORN_TLS_SERVER_NAME")]
    pub tls_server_name: Option<String>,
}

impl AdminArgs {
    pub(super) fn daemon(&self) -> Result<Daemon, CommandError> {
        if let Some(url) = &self.admin {
            return Ok(Daemon { address: self.address(url)?, expected: None });
        }
        let file = self.config.config.as_path();
        // The last place of the lookup may be empty, or readable only for the service's user.
        let has_file = file != Path::new(SYSTEM_CONFIG_FILE) || std::fs::File::open(file).is_ok();
        let (config, has_tls) =
            Configuration::for_client(has_file.then_some(file), &config::process_vars())?;
        let scheme = if has_tls { "https" } else { "http" };
        let address =
            self.address(&format!("{scheme}://{}", connect_address(config.admin.address)))?;
        Ok(Daemon { address, expected: has_file.then(|| installation::of(&config)) })
    }

    pub(super) async fn connect(&self) -> Result<AdminClient, CommandError> {
        Ok(self.daemon()?.connect().await?)
    }

    /// Connects for an action that cannot be undone. On a terminal, names the daemon and asks first.
    pub(super) async fn connect_confirmed(
        &self,
        confirm: &ConfirmArgs,
        question: &str,
    ) -> Result<AdminClient, CommandError> {
        let daemon = self.daemon()?;
        let mut client = daemon.connect().await?;
        if confirm.asks() {
            let running = client.identify().await?;
            let details =
                running.map(|running| installation::describe(&running) + "\n").unwrap_or_default();
            confirm.ask(&format!("The daemon at {}:\n{details}{question}", daemon.address))?;
        }
        Ok(client)
    }

    /// Returns the daemon's address with its TLS keys. TLS settings, which may come from the
    /// environment, are ignored unless the address uses `https`.
    fn address(&self, url: &str) -> Result<Address, CommandError> {
        let https = url.starts_with("https://");
        let keys = match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(ca), Some(cert), Some(key)) if https => Some(ClientFiles {
                section: "--tls".into(),
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
                server_name: self.tls_server_name.clone(),
            }),
            _ if https => {
                let what = "requires --tls-ca, --tls-cert and --tls-key (or UNTORN_TLS_CA, …)";
                return Err(CommandError::Failed(format!("{url} {what}")));
            }
            _ => None,
        };
        let keys = keys.map(ClientKeys::load).transpose().map_err(CommandError::of)?;
        let scheme = if url.contains("://") { "" } else { "http://" };
        Ok(Address::new(&format!("{scheme}{url}"), keys.map(Arc::new)))
    }
}

/// Returns the address at which this machine can reach a listener. A wildcard address is reached
/// through loopback.
fn connect_address(listen_address: SocketAddr) -> SocketAddr {
    match listen_address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => {
            (Ipv4Addr::LOCALHOST, listen_address.port()).into()
        }
        IpAddr::V6(ip) if ip.is_unspecified() => {
            (Ipv6Addr::LOCALHOST, listen_address.port()).into()
        }
        _ => listen_address,
    }
}

/// A daemon that may not be running.
pub(super) struct Daemon {
    pub(super) address: Address,
    /// `None` if its address was given, or there is no configuration.
    expected: Option<Installation>,
}

impl Daemon {
    /// Connects, and refuses a daemon of another installation.
    pub(super) async fn connect(&self) -> Result<AdminClient, ClientError> {
        let mut client = AdminClient::connect(self.address.clone()).await?;
        if let Some(expected) = &self.expected
            && let Some(running) = client.identify().await?
            && !installation::is_same(expected, &running)
        {
            return Err(ClientError::OtherInstallation(format!(
                "the daemon at {} does not run {}, but another installation:\n{}\ngive each installation its \
                 own admin.listen, or name the one that you mean with --config or --admin",
                self.address,
                expected.config_file,
                installation::describe(&running)
            )));
        }
        Ok(client)
    }
}
