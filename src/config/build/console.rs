//! `[console]`: where it listens, and who may come in.

use super::values::LOOPBACK_ONLY;
use super::{Build, Section};
use crate::access::{Grant, ServerFiles, read_users};
use crate::config::{ConsoleConfig, Vars, value};
use crate::limits::{CONSOLE_QUERY_MEMORY, CONSOLE_QUERY_MEMORY_MIN};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use toml::Value;

impl Build<'_> {
    /// `None` where nothing listens.
    pub(super) fn console(&mut self, root: &Section<'_>) -> Option<ConsoleConfig> {
        let section = root.section("console");
        section.table?;
        if !cfg!(feature = "console") {
            let what = "this untorn was built without the feature `console`";
            self.faults.push("console", what, "build it with --features sql, use the image, or remove the section");
            return None;
        }
        let users_file = self.users_file(&section);
        let tls = self.console_tls(&section, users_file.is_some());
        let grants = self.console_grants(&section, tls.is_some() || users_file.is_some());
        let [listen, http] = ["listen", "http"].map(|name| self.console_address(&section, name, tls.is_some()));
        let query_memory = self.size(&section, "query_memory", CONSOLE_QUERY_MEMORY);
        if query_memory < CONSOLE_QUERY_MEMORY_MIN {
            let what = format!("is below {} MiB", CONSOLE_QUERY_MEMORY_MIN >> 20);
            self.faults.push(&section.key("query_memory"), what, "give more: a query's pages of rows must fit");
        }
        let mut keys = Vec::new();
        root.table.into_iter().flatten().for_each(|(name, value)| flatten(name, value, &mut keys));
        listen.or(http).map(|_| ConsoleConfig { listen, http, tls, users_file, grants, query_memory, keys })
    }

    fn console_address(&mut self, section: &Section<'_>, name: &str, has_tls: bool) -> Option<SocketAddr> {
        let (key, text) = (section.key(name), section.text(name)?);
        let address = self.address(&key, text)?;
        if !address.ip().is_loopback() && !has_tls && !section.flag("insecure") {
            let mend = "listen on 127.0.0.1, add [console.tls] and [[console.access]], or set console.insecure = true";
            self.faults.push(&key, LOOPBACK_ONLY, mend);
        }
        Some(address)
    }

    fn users_file(&mut self, section: &Section<'_>) -> Option<PathBuf> {
        let file = PathBuf::from(section.text("users_file")?);
        if let Err(what) = read_users(&file) {
            let mend = "write a line \"name\" \"SCRAM-SHA-256$…\" for each user, as PostgreSQL's pg_shadow has them";
            self.faults.push(&section.key("users_file"), what, mend);
        }
        Some(file)
    }

    fn console_tls(&mut self, section: &Section<'_>, has_passwords: bool) -> Option<ServerFiles> {
        let tls = section.section("tls");
        tls.table?;
        let client_ca = if has_passwords {
            tls.text("client_ca").unwrap_or_default().into()
        } else {
            self.file(&tls, "client_ca", "name the authority of the callers' certificates, or set console.users_file")
        };
        let files = ServerFiles {
            section: tls.path.clone(),
            cert: self.file(&tls, "cert", "name the listener's certificate"),
            key: self.file(&tls, "key", "name the certificate's private key"),
            client_ca,
            has_passwords,
        };
        self.usable(&tls, files.check());
        Some(files)
    }

    fn console_grants(&mut self, section: &Section<'_>, has_names: bool) -> Vec<Grant> {
        let (key, access) = (section.key("access"), section.tables("access"));
        if !has_names && !access.is_empty() {
            let what = "needs [console.tls] or console.users_file: without them nobody has a name";
            self.faults.push(&key, what, "add one, or remove the entries");
        } else if has_names && access.is_empty() && !self.faults.has(&key) {
            self.faults.push(
                &key,
                "is missing, so that nobody may call",
                "write [[console.access]] with identity and role",
            );
        }
        let mut seen = BTreeMap::new();
        access.iter().filter_map(|entry| self.grant(entry, &mut seen)).collect()
    }
}

/// Adds the dotted keys at and below this one, with their values.
fn flatten(key: &str, value: &Value, keys: &mut Vec<(String, String)>) {
    match value {
        Value::Table(table) => table.iter().for_each(|(name, value)| flatten(&format!("{key}.{name}"), value, keys)),
        Value::Array(entries) if entries.iter().any(Value::is_table) => {
            entries.iter().enumerate().for_each(|(i, entry)| flatten(&format!("{key}[{i}]"), entry, keys));
        }
        Value::Array(names) => {
            keys.push((key.into(), names.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")))
        }
        Value::String(url) if key.ends_with("url") || key.ends_with("endpoint") => {
            keys.push((key.into(), without_secrets(url)))
        }
        Value::String(text) => keys.push((key.into(), text.clone())),
        Value::Integer(number) => keys.push((key.into(), number.to_string())),
        Value::Boolean(flag) => keys.push((key.into(), flag.to_string())),
        Value::Float(_) | Value::Datetime(_) => {}
    }
}

/// A password may stand anywhere in a URL that has a user or parameters, so only what is known to be none is shown.
fn without_secrets(url: &str) -> String {
    if !url.contains(['@', '?', '=']) {
        return url.into();
    }
    let parts = value::postgres_url(url, &Vars::new());
    parts.map_or_else(|_| "(hidden)".into(), |parts| format!("postgres://{}/{}", parts.hosts.join(","), parts.database))
}
