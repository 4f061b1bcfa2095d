//! Finds the daemon that a command is meant for.
//!
//! Unless the user gives an address, it is taken from the configuration file. Several installations
//! on one machine may be configured with the same port, so the daemon that answers is then checked
//! against that file. The file also leads to the daemon's token, which is in its `data_dir`.

use crate::error::ServiceError;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use untorn_api::access::{Address, ClientFiles, ClientKeys, Secret, Token};
use untorn_control::admin::client::{AdminClient, ClientError};
use untorn_control::admin::installation::{self, Installation};
use untorn_control::config::{self, Configuration, DaemonConfig};

/// The configuration file to use if none is given, and the current directory has none.
pub const SYSTEM_CONFIG_FILE: &str = "/etc/untorn/untorn.toml";

/// How to reach a daemon's admin interface.
pub struct ClientOptions {
    pub config_file: PathBuf,
    /// The daemon's address. Without it, `admin.listen` of the configuration is used.
    pub url: Option<String>,
    /// The certificate files for an `https` address.
    pub tls: Option<ClientFiles>,
    /// The token for an `http` address. Without it, that of the configuration's daemon is used.
    pub token_file: Option<PathBuf>,
}

impl ClientOptions {
    /// Determines the daemon's address, without connecting to it.
    pub fn daemon(&self) -> Result<Daemon, ServiceError> {
        if let Some(url) = &self.url {
            let config = self.configuration().ok().map(|(config, _)| config);
            return Ok(Daemon { address: self.address(url, config.as_ref())?, expected: None });
        }

        let (config, has_tls) = self.configuration()?;
        let scheme = if has_tls { "https" } else { "http" };
        let url = format!("{scheme}://{}", connect_address(config.admin.address));
        let expected = config.file.is_some().then(|| installation::of(&config));
        Ok(Daemon { address: self.address(&url, Some(&config))?, expected })
    }

    /// Returns the daemon's token, if this user can read it.
    pub fn token(&self) -> Result<Option<Secret>, ServiceError> {
        // A daemon whose admin listener has TLS may still need its token at the console.
        if self.token_file.is_none()
            && let Ok((config, true)) = self.configuration()
        {
            return Ok(Token::read(&Token::file_in(&config.data_dir)));
        }
        Ok(self.daemon()?.address.token())
    }

    /// Reads the configuration, and returns whether its admin listener uses TLS.
    fn configuration(&self) -> Result<(DaemonConfig, bool), ServiceError> {
        let file = self.config_file.as_path();

        // The system-wide file may be missing, or readable only for the service's user, and a pod's
        // may not have arrived. It is then left out. Any other file must be readable.
        let is_optional = file == Path::new(SYSTEM_CONFIG_FILE)
            || std::env::var_os("UNTORN_AWAIT_CONFIG").is_some();
        let has_file = !is_optional || std::fs::File::open(file).is_ok();
        Ok(Configuration::for_client(has_file.then_some(file), &config::process_vars())?)
    }

    pub async fn connect(&self) -> Result<AdminClient, ServiceError> {
        Ok(self.daemon()?.connect().await?)
    }

    /// Returns the daemon's address with its credentials. TLS settings, which may come from the
    /// environment, are ignored unless the address uses `https`.
    fn address(&self, url: &str, config: Option<&DaemonConfig>) -> Result<Address, ServiceError> {
        if !url.starts_with("https://") {
            let scheme = if url.contains("://") { "" } else { "http://" };
            return self.with_token(Address::new(&format!("{scheme}{url}"), None), config);
        }
        let Some(files) = &self.tls else {
            return Err(ServiceError::other(format!(
                "{url} requires --tls-ca, --tls-cert and --tls-key (or UNTORN_TLS_CA, …)"
            )));
        };
        let keys = ClientKeys::load(files.clone()).map_err(ServiceError::other)?;
        Ok(Address::new(url, Some(Arc::new(keys))))
    }

    /// Adds the given token to an address, or else the configuration's if it belongs there.
    fn with_token(
        &self,
        address: Address,
        config: Option<&DaemonConfig>,
    ) -> Result<Address, ServiceError> {
        if let Some(file) = &self.token_file {
            if Token::read(file).is_none() {
                let file = file.display();
                return Err(ServiceError::other(format!(
                    "--token-file: could not read a token from {file}; `untorn token` prints it"
                )));
            }
            return Ok(address.with_token_file(file.clone()));
        }
        let is_its_address = |config: &&DaemonConfig| {
            address.is_loopback() && address.port() == Some(config.admin.address.port())
        };
        Ok(match config.filter(is_its_address) {
            Some(config) if !config.data_dir.as_os_str().is_empty() => {
                address.with_data_dir(&config.data_dir)
            }
            _ => address,
        })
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
