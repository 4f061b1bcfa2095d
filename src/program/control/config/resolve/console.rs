//! Resolves `[console]`. Unlike the other listeners, the console can identify its clients by
//! password as well as by certificate.

use super::Resolver;
use crate::config::file::{Console, ConsoleTls};
use crate::config::listen::ConsoleConfig;
use crate::limits::CONSOLE_QUERY_MEMORY_MIN;
use untorn_api::access::{Grant, ServerFiles, read_users};

impl Resolver<'_> {
    /// Returns `None` if no listen address is configured.
    pub(super) fn console(&mut self) -> Option<ConsoleConfig> {
        let section = self.file.console.as_ref().filter(|_| cfg!(feature = "console"))?;
        if let Some(Err(error)) = section.users_file.as_deref().map(read_users) {
            let remedy = "add a line \"name\" \"SCRAM-SHA-256$…\" for each user, as in \
                          PostgreSQL's pg_shadow";
            self.report.error("console.users_file", error.to_string(), remedy);
        }
        for (name, address) in [("listen", section.listen), ("http", section.http)] {
            if let Some(address) = address
                && section.tls.is_none()
                && !section.insecure
            {
                self.check_loopback("console", name, address);
            }
        }
        if section.query_memory.0 < CONSOLE_QUERY_MEMORY_MIN {
            let message = format!("must be at least {} MiB", CONSOLE_QUERY_MEMORY_MIN >> 20);
            let remedy = "increase it so that a query's pages of rows fit";
            self.report.error("console.query_memory", message, remedy);
        }

        let needs_token =
            section.tls.is_none() && section.users_file.is_none() && !section.insecure;
        let config = ConsoleConfig {
            listen: section.listen,
            http: section.http,
            tls: section.tls.as_ref().map(|tls| self.console_files(section, tls)),
            users_file: section.users_file.clone(),
            grants: self.console_grants(section),
            token_dir: needs_token.then(|| self.file.data_dir.clone()),
            query_memory: section.query_memory.0,
            keys: self.settings.displayed(),
            sources: Vec::new(),
        };
        (config.listen.is_some() || config.http.is_some()).then_some(config)
    }

    fn console_files(&mut self, section: &Console, tls: &ConsoleTls) -> ServerFiles {
        // Clients that log in with a password need no certificate, so the CA is then optional.
        let has_passwords = section.users_file.is_some();
        if !has_passwords {
            let remedy = "specify the CA file for client certificates, or set console.users_file";
            self.require("console.tls.client_ca", remedy);
        }
        let files = ServerFiles {
            section: "console.tls".to_owned(),
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            client_ca: tls.client_ca.clone(),
            has_passwords,
        };
        self.report_tls_error(&files.section, files.check());
        files
    }

    /// Grants are required if clients can be identified, and not allowed otherwise.
    fn console_grants(&mut self, section: &Console) -> Vec<Grant> {
        if section.tls.is_some() || section.users_file.is_some() {
            return self.grants("console", &section.access);
        }
        if !section.access.is_empty() {
            let message = "requires [console.tls] or console.users_file to identify clients";
            self.report.error("console.access", message, "add one, or remove the entries");
        }
        Vec::new()
    }
}
