//! Finds the daemon that a command is meant for.
//!
//! Unless the user gives an address, it is taken from the configuration file. Several installations
//! on one machine may be configured with the same port, so the daemon that answers is then checked
//! against that file.

use crate::error::ServiceError;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use untorn_api::access::{Address, ClientFiles, ClientKeys};
use untorn_control::admin::client::{AdminClient, ClientError};
use untorn_control::admin::installation::{self, Installation};
use untorn_control::config::{self, Configuration};

/// The configuration file to use if none is given, and the current directory has none.
pub const SYSTEM_CONFIG_FILE: &str = "/etc/untorn/untorn.toml";

/// How to reach a daemon's admin interface.
pub struct ClientOptions {
    pub config_file: PathBuf,
    /// The daemon's address. Without it, `admin.listen` of the configuration is used.
    pub url: Option<String>,
    /// The certificate files for an `https` address.
    pub tls: Option<ClientFiles>,
}

impl ClientOptions {
    /// Determines the daemon's address, without connecting to it.
    pub fn daemon(&self) -> Result<Daemon, ServiceError> {
        if let Some(url) = &self.url {
            return Ok(Daemon { address: self.address(url)?, expected: None });
        }

        let file = self.config_file.as_path();

        // The system-wide file may be missing, or readable only for the service's user, and a pod's
        // may not have arrived. It is then left out. Any other file must be readable.
        let is_optional = file == Path::new(SYSTEM_CONFIG_FILE)
            || std::env::var_os("UNTORN_AWAIT_CONFIG").is_some();
        let has_file = !is_optional || std::fs::File::open(file).is_ok();
        let (config, has_tls) =
            Configuration::for_client(has_file.then_some(file), &config::process_vars())?;

        let scheme = if has_tls { "https" } else { "http" };
        let address =
            self.address(&format!("{scheme}://{}", connect_address(config.admin.address)))?;
        Ok(Daemon { address, expected: has_file.then(|| installation::of(&config)) })
    }

    pub async fn connect(&self) -> Result<AdminClient, ServiceError> {
        Ok(self.daemon()?.connect().await?)
    }

    /// Returns the daemon's address with its TLS keys. TLS settings, which may come from the
    /// environment, are ignored unless the address uses `https`.
    fn address(&self, url: &str) -> Result<Address, ServiceError> {
        if !url.starts_with("https://") {
            let scheme = if url.contains("://") { "" } else { "http://" };
            return Ok(Address::new(&format!("{scheme}{url}"), None));
        }
        let Some(files) = &self.tls else {
            return Err(ServiceError::other(format!(
                "{url} requires --tls-ca, --tls-cert and --tls-key (or UNTORN_TLS_CA, …)"
            )));
        };
        let keys = ClientKeys::load(files.clone()).map_err(ServiceError::other)?;
        Ok(Address::new(url, Some(Arc::new(keys))))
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

/// The address of a daemon, which has not been contacted yet.
pub struct Daemon {
    pub address: Address,
    /// The installation that the daemon must run. `None` if its address was given, or there is no
    /// configuration.
    expected: Option<Installation>,
}

impl Daemon {
    /// Connects, and refuses a daemon of another installation.
    pub async fn connect(&self) -> Result<AdminClient, ClientError> {
        let mut client = AdminClient::connect(self.address.clone()).await?;
        let Some(expected) = &self.expected else { return Ok(client) };
        let running = client.identify().await?;
        if !installation::is_same(expected, &running) {
            return Err(ClientError::OtherInstallation(format!(
                "the daemon at {} does not run {}, but another installation:\n{}\ngive each \
                 installation its own admin.listen, or name the one that you mean with --config \
                 or --admin",
                self.address,
                expected.config_file,
                installation::describe(&running)
            )));
        }
        Ok(client)
    }
}
