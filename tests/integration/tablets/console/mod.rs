//! The console of a real daemon, as its clients see it.

mod access;
mod bad_input;
mod http;
#[cfg(feature = "sql")]
mod load;
mod operators;
mod raw;
mod steps;
mod subscribe;
#[cfg(feature = "sql")]
mod tables;
mod values;

use raw::Raw;
use std::process::Command;
use tokio_postgres::{Client, NoTls};
use untorn_support::daemon::{Daemon, free_port};
use untorn_support::postgres::program;

/// A daemon, with its console's ports for the PostgreSQL protocol and for HTTP.
struct Console {
    daemon: Daemon,
    port: u16,
    http: u16,
}

impl Console {
    /// Starts a daemon without a source.
    async fn start() -> Self {
        Self::start_with("").await
    }

    async fn start_with(more: &str) -> Self {
        let console = Self::spawn(more);
        console.daemon.until_ready().await;
        console
    }

    /// Starts a daemon without waiting for it. `more` is appended to the `[console]` section.
    /// It needs no token, so that the tests of the protocol can send their own bytes.
    fn spawn(more: &str) -> Self {
        Self::spawn_with_keys(&format!("insecure = true\n{more}"))
    }

    fn spawn_with_keys(more: &str) -> Self {
        let port = free_port();
        let http = free_port();
        let mut daemon = Daemon::new(&format!(
            "[console]\nlisten = '127.0.0.1:{port}'\nhttp = '127.0.0.1:{http}'\n{more}"
        ));
        daemon.start();
        Self { daemon, port, http }
    }

    fn raw(&self) -> Raw {
        Raw::session(self.port)
    }

    async fn connect(&self, keys: &str) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) =
            tokio_postgres::connect(&format!("host=127.0.0.1 port={} {keys}", self.port), NoTls)
                .await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Returns psql's output for these commands, followed by its errors.
    fn psql(&self, keys: &str, commands: &[&str]) -> String {
        let mut psql = Command::new(program("psql"));
        psql.env_clear()
            .arg("-XAtw")
            .arg(format!("host=127.0.0.1 port={} user=ada {keys}", self.port));
        let output =
            psql.args(commands.iter().flat_map(|command| ["-c", command])).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    /// Whether one line of the audit log contains all of these words.
    fn audited(&self, words: &[&str]) -> bool {
        self.daemon.log().lines().any(|line| {
            line.contains("untorn::audit") && words.iter().all(|word| line.contains(word))
        })
    }
}

/// Returns the SQLSTATE of a result, which must be an error.
fn code<T>(result: Result<T, tokio_postgres::Error>) -> String {
    let error = result.err().expect("the statement should fail");
    error.code().unwrap_or_else(|| panic!("{error:?}")).code().to_owned()
}
