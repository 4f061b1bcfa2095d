//! Checks the addresses, certificates and passwords of listeners and connections.
//!
//! TLS between untorn's processes is mutual. A listener identifies each client by its certificate,
//! and an `access` entry, or *grant*, gives that identity a role. The files are checked here, so
//! that their problems are reported with the other configuration errors.
//!
//! `section` is the label of the section or entry that has the keys. Errors never repeat a URL,
//! because it may contain a password.

use super::{Resolver, labeled};
use crate::config::file::{Access, ClientTls, ServerTls};
use crate::config::listen::{Listen, ListenTls};
use crate::config::value::{self, PostgresParts};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use untorn_api::access::{ClientFiles, Grant, KeyError, ServerFiles};

const LOOPBACK_ONLY: &str = "is a non-loopback address without TLS and credentials";

impl Resolver<'_> {
    pub(super) fn listen(
        &mut self,
        section: &str,
        address: SocketAddr,
        tls: Option<&ServerTls>,
        access: &[Access],
        is_insecure: bool,
    ) -> Listen {
        let Some(tls) = tls else {
            if !is_insecure {
                self.check_loopback(section, "listen", address);
            }
            if !access.is_empty() {
                let message = format!(
                    "requires [{section}.tls], because clients are identified by their certificates"
                );
                let remedy = "add it, or remove the entries";
                self.report.error(&format!("{section}.access"), message, remedy);
            }
            let token_dir = (!is_insecure).then(|| self.file.data_dir.clone());
            return Listen { address, tls: None, token_dir };
        };
        let files = ServerFiles {
            section: format!("{section}.tls"),
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            client_ca: tls.client_ca.clone(),
            has_passwords: false,
        };
        self.report_tls_error(&files.section, files.check());
        let tls = ListenTls { files, grants: self.grants(section, access) };
        Listen { address, tls: Some(tls), token_dir: None }
    }

    /// Checks that other machines cannot reach the address in the key `name`.
    pub(super) fn check_loopback(&mut self, section: &str, name: &str, address: SocketAddr) {
        if !address.ip().is_loopback() {
            let remedy = format!(
                "listen on 127.0.0.1, add [{section}.tls] and [[{section}.access]], or set \
                 {section}.insecure = true"
            );
            self.report.error(&format!("{section}.{name}"), LOOPBACK_ONLY, remedy);
        }
    }

    /// Returns the grants of a listener that identifies its clients.
    pub(super) fn grants(&mut self, section: &str, access: &[Access]) -> Vec<Grant> {
        let array = format!("{section}.access");
        if access.is_empty() {
            let remedy = format!("add [[{array}]] with identity and role");
            self.report.error(&array, "is missing, so no client would have access", remedy);
        }
        let mut seen = BTreeMap::new();
        let mut grants = Vec::new();
        for (label, Access { identity, role }) in labeled(&array, access) {
            if let Some(other) = seen.insert(identity, label.clone()) {
                let message = format!("{identity:?} is also listed in {other}");
                let remedy = "list each identity once, with its highest role";
                self.report.error(&format!("{label}.identity"), message, remedy);
            }
            grants.extend(role.map(|role| Grant { identity: identity.clone(), role }));
        }
        grants
    }

    /// Checks the URL of a gRPC server, and that a connection to another machine uses TLS.
    pub(super) fn check_http_url(&mut self, section: &str, url: &str, is_insecure: bool) {
        let label = format!("{section}.url");
        let is_allowed = is_insecure || url.starts_with("https://");
        match value::http_host(url) {
            Err(error) => {
                let remedy = "use http://host:port, or https://host:port with tls";
                self.report.reject(&label, error.to_string(), remedy);
            }
            Ok(host) if !is_allowed && !value::is_loopback(&host) => {
                let remedy = format!(
                    "use https:// and {section}.tls with ca, cert and key, or set \
                     {section}.insecure = true"
                );
                self.report.reject(&label, LOOPBACK_ONLY, remedy);
            }
            Ok(_) => {}
        }
    }

    /// Splits and checks the comma-separated addresses of a gRPC server. Only the first needs a
    /// scheme.
    pub(super) fn http_urls(
        &mut self,
        section: &str,
        text: &str,
        is_insecure: bool,
    ) -> Vec<String> {
        let mut urls = vec![text.to_owned()];
        if let Some((scheme, _)) = text.trim_start().split_once("://")
            && text.contains(',')
        {
            let with_scheme = |url: &str| {
                if url.contains("://") { url.to_owned() } else { format!("{scheme}://{url}") }
            };
            let parts = text.split(',').map(str::trim).filter(|url| !url.is_empty());
            urls = parts.map(with_scheme).collect();
            if urls.iter().any(|url| !url.starts_with(&format!("{scheme}://"))) {
                let message = "mixes addresses with and without TLS";
                let remedy = "use the same scheme for all addresses";
                self.report.reject(&format!("{section}.url"), message, remedy);
            }
        }
        for url in &urls {
            self.check_http_url(section, url, is_insecure);
        }
        urls
    }

    /// Returns the files for connecting to `url`, which needs them if it begins with `https://`.
    pub(super) fn client_files(
        &mut self,
        section: &str,
        url: &str,
        tls: Option<&ClientTls>,
    ) -> Option<ClientFiles> {
        let label = format!("{section}.tls");
        let is_https = url.trim_start().starts_with("https://");
        let Some(tls) = tls else {
            if is_https {
                let message = "uses TLS, but no certificates are configured";
                let remedy = format!("add {label} with ca, cert and key");
                self.report.error(&format!("{section}.url"), message, remedy);
            }
            return None;
        };
        if !is_https && !url.is_empty() {
            let remedy =
                format!("use https://host:port in {section}.url, or remove the TLS settings");
            self.report.error(&label, "is not used: the URL does not begin with https://", remedy);
        }
        let files = ClientFiles {
            section: label,
            ca: tls.ca.clone(),
            cert: tls.cert.clone(),
            key: tls.key.clone(),
            server_name: tls.server_name.clone(),
        };
        self.report_tls_error(&files.section, files.check());
        Some(files)
    }

    /// Reports a problem with the TLS files. An error about an empty path is skipped, because that
    /// key has already been reported as missing.
    pub(super) fn report_tls_error<T>(&mut self, label: &str, checked: Result<T, KeyError>) {
        if let Err(error) = checked
            && !error.file.as_os_str().is_empty()
        {
            let remedy = "specify matching PEM files that this user can read";
            self.report.error(label, error.to_string(), remedy);
        }
    }

    /// Parses a PostgreSQL URL, and checks that a connection to another machine is verified and
    /// authenticated. Returns `None` if the URL is empty or invalid.
    pub(super) fn postgres_url(
        &mut self,
        section: &str,
        url: &str,
        is_insecure: bool,
    ) -> Option<PostgresParts> {
        if url.is_empty() {
            return None;
        }
        let label = format!("{section}.url");
        let parts = match value::postgres_url(url, self.vars) {
            Ok(parts) => parts,
            Err(error) => {
                let remedy = "use the form postgres://user@host:5432/database?sslmode=verify-full";
                self.report.error(&label, error.to_string(), remedy);
                return None;
            }
        };
        // The variable also covers the entries that `untorn init` has yet to write.
        let is_insecure =
            is_insecure || self.vars.get("UNTORN_INSECURE").is_some_and(|value| value == "true");
        if parts.loopback || is_insecure {
            return Some(parts);
        }
        if !parts.verified {
            let message = "is a non-loopback address without TLS server verification";
            let remedy = format!(
                "add ?sslmode=verify-full to the URL, or set {section}.insecure = true (or \
                 UNTORN_INSECURE=true)"
            );
            self.report.error(&label, message, remedy);
        }
        if !parts.credentials && !self.settings.has(&format!("{section}.password_file")) {
            let remedy =
                format!("set password_file (or PGPASSFILE), or set {section}.insecure = true");
            self.report.error(&label, "is a non-loopback address without credentials", remedy);
        }
        Some(parts)
    }

    /// Checks that a password file is readable and not empty, and returns its path.
    pub(super) fn password_file(
        &mut self,
        section: &str,
        file: Option<&PathBuf>,
    ) -> Option<PathBuf> {
        let file = file?;
        let label = format!("{section}.password_file");
        // A password may contain arbitrary bytes.
        match std::fs::read(file) {
            Ok(text) if text.trim_ascii().is_empty() => {
                let message = format!("{} is empty", file.display());
                self.report.error(&label, message, "write the password to it");
            }
            Ok(_) => {}
            Err(error) => {
                let message = format!("could not read {}: {error}", file.display());
                self.report.error(&label, message, "specify a file that this user can read");
            }
        }
        Some(file.clone())
    }
}
