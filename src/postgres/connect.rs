//! A server and its database, as the configuration names them.

use super::parameters::{HostAddress, Parameters};
use super::tls::Tls;
use crate::limits;
use crate::problem::Server;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_postgres::config::Host;

/// A server and its database.
#[derive(Clone)]
pub struct Target {
    name: String,
    pub(super) said: Parameters,
    pub(super) places: Vec<HostAddress>,
    tls: Tls,
    pub(super) password_file: Option<PathBuf>,
    /// Only a server that takes writes will do.
    pub(super) primary: bool,
    /// How long one login may take.
    pub(super) patience: Duration,
    /// Texts are read as they are stored.
    raw: Arc<AtomicBool>,
}

impl Target {
    /// From an entry's `name, url, password_file`. The URL takes libpq's parameters.
    ///
    /// # Errors
    /// What is wrong with the URL.
    pub fn parse(name: &str, url: &str, password_file: Option<PathBuf>) -> Result<Self, String> {
        let said = Parameters::of(url, &|name| std::env::var(name).ok()).map_err(|what| format!("the URL {what}"))?;
        let places = said.places().map_err(|what| format!("the URL {what}"))?;
        if said.text("user").is_none() {
            return Err("the URL names no user".into());
        }
        let tls = Tls::new(&said)?;
        // One server and its standbys: whoever takes writes is the one that is meant.
        let wanted = said.text("target_session_attrs").is_some_and(|wanted| wanted != "any");
        let seconds = said.text("connect_timeout").and_then(|text| text.parse().ok()).filter(|seconds| *seconds > 0);
        let patience = seconds.map_or(limits::CONNECT_TIMEOUT, Duration::from_secs);
        Ok(Self {
            name: name.to_owned(),
            primary: wanted || places.len() > 1,
            said,
            places,
            tls,
            password_file,
            patience,
            raw: Arc::default(),
        })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The server as messages name it: `shard-a (10.0.0.1:5432/app)`.
    #[must_use]
    pub fn label(&self) -> Server {
        let servers: Vec<String> = self.places.iter().map(ToString::to_string).collect();
        let label = format!("{} ({}/{})", self.name, servers.join(","), self.database());
        Server { name: self.name.clone(), label }
    }

    /// The hosts of the URL, each with its port.
    pub fn servers(&self) -> impl Iterator<Item = (&Host, u16)> {
        self.places.iter().map(|place| (&place.host, place.port))
    }

    /// Whether and how a connection that is made now is encrypted: files of certificates are read again, because they are
    /// renewed while the daemon runs. While one of them is being written, those of the start count.
    #[must_use]
    pub fn tls(&self) -> Tls {
        let named = ["sslrootcert", "sslcert"].iter().any(|name| self.said.text(name).is_some());
        let renewed = (named && self.tls.client.is_some()).then(|| Tls::new(&self.said).ok()).flatten();
        renewed.unwrap_or_else(|| self.tls.clone())
    }

    /// Whether texts are to be read as they are stored, because the server cannot say some of them in UTF-8.
    #[must_use]
    pub fn is_read_raw(&self) -> bool {
        self.raw.load(Ordering::Relaxed)
    }

    /// From here on texts are read as they are stored. Answers whether they were not before.
    #[must_use]
    pub fn read_raw(&self) -> bool {
        !self.raw.swap(true, Ordering::Relaxed)
    }

    /// The user who logs in.
    #[must_use]
    pub fn user(&self) -> &str {
        self.said.text("user").unwrap_or_default()
    }

    #[must_use]
    pub fn database(&self) -> &str {
        self.said.text("dbname").unwrap_or_else(|| self.user())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_named_by_its_hosts_and_database() {
        let target = |url: &str| Target::parse("a", url, None);
        assert_eq!(
            target("postgres://u:p@10.0.0.1:5433/app?sslmode=disable").unwrap().label().label,
            "a (10.0.0.1:5433/app)"
        );
        assert_eq!(target("postgres://u@h1:5433,h2:5434").unwrap().label().label, "a (h1:5433,h2:5434/u)");
        assert!(target("http://u@h/app").err().unwrap().contains("URL"));
    }

    #[test]
    fn files_that_are_not_there_are_named() {
        for (text, named) in [
            ("sslmode=verify-ca&sslrootcert=/no/such.crt", "sslrootcert /no/such.crt"),
            ("sslcert=/no/such.crt&sslkey=/no/such.key", "sslcert /no/such.crt"),
            ("sslcert=/no/such.crt", "sslkey"),
        ] {
            let error = Target::parse("a", &format!("postgres://u@h/db?{text}"), None).err().unwrap();
            assert!(error.contains(named), "{error}");
        }
    }
}
