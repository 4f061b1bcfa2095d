//! Resolves `[log]`, which selects and configures the engine of the transaction log.
//!
//! A log is either local to one daemon, or *shared*: stored on a server, where standbys can follow
//! it. Errors never repeat a URL, because it may contain a password.

use super::Resolver;
use crate::config::file::{LogKind, LogTls, Staging};
use crate::config::keys::Word;
use crate::config::process::LeaderConfig;
use crate::config::source::SourceConfig;
use crate::config::value::{self, PostgresParts};
use crate::limits::{LOG_TIME_MAX, LOG_TIME_MIN, TAKEOVER_AFTER_MAX, TAKEOVER_ROUNDS_MIN};
use std::time::Duration;
use untorn_api::access::{Secret, ThirdPartyTls};
use untorn_txn_log::{
    Credentials, EngineConfig, EtcdConfig, KINDS, KafkaConfig, ObjectStoreConfig, Observed,
    PostgresLogConfig, ServerConfig, SharedConfig, Timing,
};

impl Resolver<'_> {
    pub(super) fn log(&mut self) -> EngineConfig {
        let file = self.file;
        let kind = file.log.kind.word();
        if KINDS.contains(&(kind, false)) {
            let remedy = "build untorn with all its engines (cargo build --release --features \
                          full), or use \"sled\"";
            self.report.error(
                "log.kind",
                format!("{kind:?} is not included in this build"),
                remedy,
            );
        }

        let path = |name| file.log.path.clone().unwrap_or_else(|| file.data_dir.join(name));
        let server = match file.log.kind {
            LogKind::Memory => return EngineConfig::Memory,
            LogKind::Sled => return EngineConfig::Sled { dir: path("log") },
            LogKind::Sqlite => return EngineConfig::Sqlite { file: path("log.sqlite") },
            LogKind::Postgres => ServerConfig::Postgres(self.postgres_log()),
            LogKind::Etcd => ServerConfig::Etcd(self.etcd()),
            LogKind::ObjectStore => ServerConfig::ObjectStore(self.object_store()),
            LogKind::Kafka => ServerConfig::Kafka(self.kafka()),
        };
        // As a subdirectory, `.` or `..` would refer to another location.
        if file.log.name.trim_matches('.').is_empty() {
            let remedy = "use a name such as \"untorn_log\"";
            self.report.error("log.name", "is empty or contains only dots", remedy);
        }
        self.check_names([("log.name".to_owned(), &file.log.name)]);

        let timing = self.log_timing(server.default_timing());
        let observed = Observed::default();
        EngineConfig::Shared(Box::new(SharedConfig { server, timing, observed }))
    }

    /// Returns the intervals and timeouts of a shared log. The defaults depend on the engine.
    fn log_timing(&mut self, default: Timing) -> Timing {
        let section = &self.file.log;
        let mut checked = |name: &str, time: Option<Duration>, default: Duration| {
            let time = time.unwrap_or(default);
            if !(LOG_TIME_MIN..=LOG_TIME_MAX).contains(&time) {
                let remedy = format!("use {LOG_TIME_MIN:?} to {LOG_TIME_MAX:?}");
                self.report.error(&format!("log.{name}"), "is out of range", remedy);
            }
            // Validation continues after an error, and the multiplication below must not overflow.
            time.min(LOG_TIME_MAX)
        };
        let heartbeat_interval =
            checked("heartbeat_interval", section.heartbeat_interval, default.heartbeat_interval);
        let request_timeout =
            checked("request_timeout", section.request_timeout, default.request_timeout);
        let takeover_after =
            checked("takeover_after", section.takeover_after, default.takeover_after);
        let resign_after = checked("resign_after", section.resign_after, default.resign_after);

        let least = TAKEOVER_ROUNDS_MIN * heartbeat_interval;
        if !(least..=TAKEOVER_AFTER_MAX).contains(&takeover_after) {
            let message = format!(
                "is {takeover_after:?}, but must be between {TAKEOVER_ROUNDS_MIN} heartbeats \
                 ({least:?}) and {TAKEOVER_AFTER_MAX:?}"
            );
            let remedy = "change it, or log.heartbeat_interval";
            self.report.error("log.takeover_after", message, remedy);
        }
        Timing { heartbeat_interval, request_timeout, takeover_after, resign_after, ..default }
    }

    /// Rejects a transaction log in a source's database. There, every append would be a change to
    /// report, and every report would cause another append.
    pub(super) fn check_log_not_in_source(&mut self, leader: &LeaderConfig, source: &SourceConfig) {
        let LeaderConfig::InProcess { log: EngineConfig::Shared(log), .. } = leader else { return };
        let ServerConfig::Postgres(log) = &log.server else { return };
        let SourceConfig::Postgres(source) = source else { return };
        for server in &source.tablets {
            if value::postgres_url(server.url.expose(), self.vars)
                .is_ok_and(|parts| database(&parts) == log.database)
            {
                let message = format!(
                    "is the database of source {:?}, whose stream would include the transaction \
                     log's own writes",
                    server.name
                );
                let remedy = "use another database, preferably on another server";
                self.report.error("log.url", message, remedy);
            }
        }
    }

    /// Returns the configuration of the journal that stores staged rows if `replica.staging` is
    /// `log`. The journal is a second schema in the log's database. `None` means that rows are
    /// staged in the data directory.
    pub(super) fn staging(&mut self, leader: &LeaderConfig) -> Option<EngineConfig> {
        if self.file.replica.staging != Staging::Log {
            return None;
        }
        if let LeaderConfig::InProcess { log: EngineConfig::Shared(log), .. } = leader
            && let mut journal = log.clone()
            && let ServerConfig::Postgres(server) = &mut journal.server
        {
            log.observed.pin_timeline();
            log.observed.set_survives_failover(self.file.replica.standby.is_some());
            server.schema += "_staging";
            // PostgreSQL would truncate a longer schema name, perhaps to the log's own name.
            if server.schema.len() > 63 {
                let remedy = "use at most 55 characters";
                self.report.error("log.name", "is too long for replica.staging", remedy);
            }
            return Some(EngineConfig::Shared(journal));
        }
        let remedy = "set it, with a separate database on the replica's server in log.url";
        self.report.error("replica.staging", "requires log.kind = \"postgres\"", remedy);
        None
    }

    fn postgres_log(&mut self) -> PostgresLogConfig {
        let section = &self.file.log;
        let parts = self.postgres_url("log", &section.url, section.insecure);
        PostgresLogConfig {
            url: Secret::new(section.url.clone()),
            database: parts.as_ref().map(database).unwrap_or_default(),
            password_file: self.password_file("log", section.password_file.as_ref()),
            schema: section.name.clone(),
        }
    }

    fn etcd(&mut self) -> EtcdConfig {
        let section = &self.file.log;
        let (members, tls) = self.log_servers("http://", "https://");
        let credentials = self.credentials();
        let prefix = section.name.clone();
        EtcdConfig { members, tls, compact: section.compact, prefix, credentials }
    }

    fn kafka(&mut self) -> KafkaConfig {
        let section = &self.file.log;
        let (brokers, tls) = self.log_servers("kafka://", "kafka+tls://");
        let credentials = self.credentials();
        KafkaConfig { brokers, tls, sasl: section.sasl, credentials, topic: section.name.clone() }
    }

    fn object_store(&mut self) -> ObjectStoreConfig {
        let section = &self.file.log;
        let url = &section.url;
        let schemes = ["s3://", "gs://", "az://", "file:///"];
        let location = schemes.iter().find_map(|scheme| url.strip_prefix(scheme));
        if location.is_none_or(|path| path.is_empty() || path.contains(['@', '?'])) {
            let remedy = "use the form s3://bucket/path, gs://bucket/path, az://container/path or \
                          file:///path";
            self.report.error("log.url", "is not a valid object store URL", remedy);
        }

        let endpoints = self.s3_endpoints();
        let is_plain = url.starts_with("file:")
            || endpoints.first().is_some_and(|url| url.starts_with("http://"));
        ObjectStoreConfig {
            url: format!("{}/{}", url.trim_end_matches('/'), section.name),
            endpoints,
            region: section.region.clone(),
            tls: self.log_tls(!is_plain),
            credentials: self.credentials(),
        }
    }

    /// Returns the addresses of an S3-compatible server. An empty result means that the provider's
    /// default applies.
    fn s3_endpoints(&mut self) -> Vec<String> {
        const LABEL: &str = "log.endpoint";
        let Some(text) = &self.file.log.endpoint else { return Vec::new() };
        let urls =
            Vec::from_iter(text.split(',').map(|url| url.trim().trim_end_matches('/').to_owned()));
        for url in &urls {
            // The port is optional here, but `http_host` requires one. Only the host is used, so
            // any port will do for the second attempt.
            match value::http_host(url).or_else(|_| value::http_host(&format!("{url}:443"))) {
                Ok(host) if url.starts_with("http://") => {
                    self.check_plaintext_host(LABEL, &host, "https://");
                }
                Ok(_) => {}
                Err(error) => {
                    self.report.reject(LABEL, error.to_string(), "use the form https://host:port");
                }
            }
        }
        if urls.iter().any(|url| url.starts_with("http://") != urls[0].starts_with("http://")) {
            self.report.error(LABEL, "mixes http:// and https://", "use one scheme");
        }

        // Without a key, the client would get one from Amazon's metadata service, which another
        // server would not accept.
        if self.file.log.user.is_none() && !self.vars.contains_key("AWS_ACCESS_KEY_ID") {
            let remedy = "set log.user and log.password_file, or AWS_ACCESS_KEY_ID and \
                          AWS_SECRET_ACCESS_KEY";
            self.report.error(LABEL, "requires an access key", remedy);
        }
        urls
    }

    /// Returns each `host:port` in the URL, and the TLS settings. `plain` and `secure` are the
    /// engine's schemes without and with TLS. Only the first server needs a scheme.
    fn log_servers(&mut self, plain: &str, secure: &str) -> (Vec<String>, Option<ThirdPartyTls>) {
        let url = &self.file.log.url;
        let scheme = if url.starts_with(secure) { secure } else { plain };
        let server =
            |text: &str| text.trim().trim_start_matches(scheme).trim_end_matches('/').to_owned();
        let servers: Vec<String> = url.split(',').map(server).collect();
        for server in &servers {
            match value::http_host(&format!("http://{server}")) {
                Ok(host) if scheme == plain => self.check_plaintext_host("log.url", &host, secure),
                Ok(_) => {}
                Err(_) => {
                    let remedy = format!(
                        "use the form {plain}host:port or {secure}host:port, with commas between \
                         servers"
                    );
                    self.report.reject("log.url", "is not a list of host:port addresses", remedy);
                }
            }
        }
        (servers, self.log_tls(scheme == secure))
    }

    /// Rejects an unencrypted connection to another machine, unless `insecure` is set. `secure` is
    /// the scheme to suggest.
    fn check_plaintext_host(&mut self, label: &str, host: &str, secure: &str) {
        if !value::is_loopback(host) && !self.file.log.insecure {
            let remedy = format!("use {secure}, or set log.insecure = true");
            self.report.reject(label, "is a non-loopback address without TLS", remedy);
        }
    }

    /// Resolves `[log.tls]`, in which the client certificate is optional.
    fn log_tls(&mut self, has_tls_address: bool) -> Option<ThirdPartyTls> {
        if !has_tls_address {
            self.forbid("log.tls", "a TLS address");
            return None;
        }
        let LogTls { ca, cert, key } = &self.file.log.tls;
        if cert.is_some() || key.is_some() {
            self.require("log.tls.cert", "specify the client certificate");
            self.require("log.tls.key", "specify the certificate's private key");
        }
        let files = ThirdPartyTls { ca: ca.clone(), identity: cert.clone().zip(key.clone()) };
        self.report_tls_error("log.tls", files.load());
        Some(files)
    }

    /// Returns the user and the password file, each of which requires the other.
    fn credentials(&mut self) -> Option<Credentials> {
        let section = &self.file.log;
        if section.user.is_some() || section.password_file.is_some() {
            self.require("log.user", "specify the user that the password belongs to");
            self.require("log.password_file", "specify a file that contains the user's password");
        }
        let password_file = self.password_file("log", section.password_file.as_ref())?;
        Some(Credentials { user: section.user.clone()?, password_file })
    }
}

/// Identifies a database as `hosts/name`, without the URL's credentials.
fn database(parts: &PostgresParts) -> String {
    format!("{}/{}", parts.hosts.join(","), parts.database)
}
