//! The arguments and value parsers that several commands share.

use crate::error::CommandError;
use crate::terminal::Terminal;
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Uri;
use untorn_api::access::ClientFiles;
use untorn_control::admin::client::AdminClient;
use untorn_service::client::{ClientOptions, SYSTEM_CONFIG_FILE};
use untorn_setup::release::InstallationSecret;

/// Where Kubernetes mounts the files of a pod's service account.
pub const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The arguments of a command that reads a configuration file.
#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// The configuration file [default: ./untorn.toml, else /etc/untorn/untorn.toml]
    #[arg(
        short,
        long,
        value_name = "FILE",
        env = "UNTORN_CONFIG",
        default_value_os_t = default_config_file(),
        hide_default_value = true
    )]
    pub config: PathBuf,
}

/// Returns the configuration file to use if none is given.
fn default_config_file() -> PathBuf {
    let local = PathBuf::from("untorn.toml");
    if local.exists() { local } else { PathBuf::from(SYSTEM_CONFIG_FILE) }
}

/// The connection to the daemon.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    #[command(flatten)]
    pub config: ConfigArgs,
    /// The daemon's admin address [default: admin.listen of the configuration]
    #[arg(long, value_name = "URL", env = "UNTORN_ADMIN")]
    admin: Option<String>,
    /// A file with the daemon's token, for an http address [default: the one in its data_dir]
    #[arg(long, value_name = "FILE", env = "UNTORN_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// The CA certificates for verifying the daemon (PEM), for an https address
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_CA", requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// The client certificate (PEM)
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_CERT", requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// The client certificate's private key (PEM)
    #[arg(long, value_name = "FILE", env = "UNTORN_TLS_KEY", requires = "tls_ca")]
    tls_key: Option<PathBuf>,
    /// The name that the daemon's certificate must have [default: the host in the address]
    #[arg(long, value_name = "NAME", env = "UNTORN_TLS_SERVER_NAME")]
    tls_server_name: Option<String>,
}

impl AdminArgs {
    pub fn options(&self) -> ClientOptions {
        ClientOptions {
            config_file: self.config.config.clone(),
            url: self.admin.clone(),
            tls: self.tls_files(),
            token_file: self.token_file.clone(),
        }
    }

    pub async fn connect(&self) -> Result<AdminClient, CommandError> {
        Ok(self.options().connect().await?)
    }

    /// Returns `None` if no TLS files are given. clap ensures that there are all three or none.
    fn tls_files(&self) -> Option<ClientFiles> {
        Some(ClientFiles {
            section: "--tls".into(),
            ca: self.tls_ca.clone()?,
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            server_name: self.tls_server_name.clone(),
        })
    }
}

#[derive(Args, Debug)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation. The command asks only if standard input is a terminal
    #[arg(short, long)]
    yes: bool,
}

impl ConfirmArgs {
    pub fn terminal(&self) -> Terminal {
        if self.yes { Terminal::NeverAsks } else { Terminal::AsksIfInteractive }
    }
}

/// The options with which the Helm chart runs `untorn init` and `untorn uninstall`.
#[derive(Args, Debug)]
pub struct SecretArgs {
    /// In a Kubernetes job: keep the configuration and the password files in this Secret
    #[arg(long, value_name = "NAME", hide = true)]
    secret: Option<String>,
    /// With --secret: the directory with the service account's files
    #[arg(
        long,
        value_name = "DIR",
        default_value = SERVICE_ACCOUNT_DIR,
        hide = true
    )]
    service_account: PathBuf,
}

impl SecretArgs {
    /// Reads the Secret, if one is given.
    pub async fn read(&self) -> Result<Option<InstallationSecret>, CommandError> {
        let Some(name) = &self.secret else { return Ok(None) };
        Ok(Some(InstallationSecret::read(&self.service_account, name).await?))
    }
}

/// The error of a value parser, which says what a valid value looks like.
#[derive(Debug, thiserror::Error)]
#[error("expected {0}")]
pub struct Expected(pub &'static str);

pub fn duration(text: &str) -> Result<Duration, Expected> {
    untorn_control::config::value::duration(text)
        .ok_or(Expected("a duration with a unit, such as 30s or 5m"))
}

pub fn http_url(text: &str) -> Result<Uri, Expected> {
    match text.parse::<Uri>() {
        Ok(url) if url.scheme_str() == Some("http") && url.port().is_some() => Ok(url),
        _ => Err(Expected("http://host:port")),
    }
}
