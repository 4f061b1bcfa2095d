//! An administrator's session at one server, for the commands that set untorn up and remove it.
//!
//! An `Address` is a URL from the command line, and an `Administrator` is the session opened with
//! it. The daemon never gets this login: `Address::url_as` derives the URLs for untorn's own roles.

use crate::error::SetupError;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::{env, fs};
use untorn_pg_client::parameters::Parameters;
use untorn_pg_client::{CitusNode, Failure, Sql, Target};

/// The URL parameters that identify the administrator. They are left out of other users' URLs.
const CREDENTIALS: [&str; 6] = ["user", "password", "passfile", "sslcert", "sslkey", "sslpassword"];

/// With an empty `search_path`, the application's objects cannot shadow those of `pg_catalog`.
const SESSION_SETTINGS: [(&str, &str); 3] =
    [("search_path", ""), ("lock_timeout", "10s"), ("default_transaction_read_only", "off")];

const IDENTITY: &str = "
    SELECT pg_catalog.concat(
            pg_catalog.pg_postmaster_start_time(), pg_catalog.current_setting('port')) AS cluster,
        pg_catalog.current_database()::text AS database";

/// A server as the command line names it.
#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) name: String,
    /// Whether the user has chosen the name.
    pub(crate) is_named: bool,
    /// A source's schema at the replica, if the command line gives it one.
    pub(crate) schema: Option<String>,
    url: String,
}

impl Address {
    /// Parses `URL`, `env:VARIABLE` or `file:PATH`, each optionally preceded by `NAME=`.
    pub(crate) fn parse(argument: &str, default_name: &str) -> Result<Self, SetupError> {
        // An equals sign after a colon belongs to the URL.
        let named = argument.split_once('=').filter(|(name, _)| !name.contains(':'));
        let (name, text) = named.unwrap_or((default_name, argument));

        let unreadable =
            |error: &dyn Display| SetupError::other(format!("{name}: {text}: {error}"));
        let url = match text.split_once(':') {
            Some(("env", variable)) => env::var(variable).map_err(|error| unreadable(&error))?,
            Some(("file", path)) => fs::read_to_string(path).map_err(|error| unreadable(&error))?,
            _ => text.to_owned(),
        };
        Ok(Self {
            name: name.to_owned(),
            is_named: named.is_some(),
            schema: None,
            url: url.trim().to_owned(),
        })
    }

    /// Appends a number to each name that an earlier address has too: `shop`, `shop-2`, `shop-3`.
    pub(crate) fn number_repeated_names(addresses: &mut [Self]) {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for address in addresses {
            let count = counts.entry(address.name.clone()).or_default();
            *count += 1;
            if *count > 1 {
                address.name = format!("{}-{count}", address.name);
            }
        }
    }

    /// Parses the values of `--to`.
    pub(crate) fn parse_replicas(arguments: &[String]) -> Result<Vec<Self>, SetupError> {
        if let [only] = arguments {
            return Ok(vec![Self::parse(only, "replica")?]);
        }
        (1..)
            .zip(arguments)
            .map(|(number, argument)| Self::parse(argument, &format!("replica-{number}")))
            .collect()
    }

    pub(crate) fn target(&self) -> Result<Target, SetupError> {
        Target::parse(&self.name, &self.url, None)
            .map_err(|error| SetupError::other(format!("{}: {error}", self.name)))
    }

    /// Returns the same login for another database of the server.
    pub(crate) fn in_database(&self, database: &str) -> Self {
        // The parameter overrides any database that is named earlier in the URL.
        let mark = if self.url.contains('?') { '&' } else { '?' };
        let url = format!("{}{mark}dbname={}", self.url, percent_encode(database));
        Self { url, ..self.clone() }
    }

    /// Returns the same login and database on another server.
    pub(crate) fn on_host(&self, name: String, host: &str, port: i32) -> Self {
        let (login, location, query) = self.parts();
        let host = if host.contains(':') { format!("[{host}]") } else { percent_encode(host) };
        let (_, database) = location.split_once('/').unwrap_or_default();
        let names_host = |parameter: &&str| {
            ["host=", "hostaddr=", "port="].iter().any(|name| parameter.starts_with(name))
        };
        let query = Vec::from_iter(query.split('&').filter(|it| !names_host(it))).join("&");
        let mark = if query.is_empty() { "" } else { "?" };
        let url = format!("postgres://{login}{host}:{port}/{database}{mark}{query}");
        Self { name, is_named: true, schema: self.schema.clone(), url }
    }

    /// Splits the URL into its login with the `@`, its hosts with the database, and its parameters.
    fn parts(&self) -> (&str, &str, &str) {
        let after_scheme = self.url.split_once("://").map_or(&*self.url, |(_, rest)| rest);
        // The login is removed first, because a password may contain a question mark.
        let (login, after_login) = match after_scheme.split_once('@') {
            Some((login, _)) if !login.contains('/') => after_scheme.split_at(login.len() + 1),
            _ => ("", after_scheme),
        };
        let (location, query) = after_login.split_once('?').unwrap_or((after_login, ""));
        (login, location, query)
    }

    /// Returns a URL of the server with this user and database, and without the administrator's
    /// credentials. It spells out what this process takes from its environment or from a service
    /// file, because the daemon may run with neither.
    pub(crate) fn url_as(&self, user: &str, database: &str) -> String {
        let (_, location, query) = self.parts();
        let hosts = location.split('/').next().unwrap_or_default();

        let mut url =
            format!("postgres://{}@{hosts}/{}", percent_encode(user), percent_encode(database));
        let mut parameters: Vec<String> = query.split('&').map(str::to_owned).collect();
        // An invalid URL has been reported when it was first used.
        let inherited = Parameters::inherited(&self.url, &|name| env::var(name).ok());
        for (name, value) in inherited.unwrap_or_default() {
            // untorn's roles authenticate in another way, and may not become another role.
            let sets_role = ["role=", "session_authorization="].iter().any(|it| value.contains(it));
            let is_personal =
                ["require_auth", "sslcertmode"].contains(&name) || name == "options" && sets_role;
            if !is_personal {
                parameters.push(format!("{name}={}", percent_encode(&value)));
            }
        }

        let mut separator = '?';
        for parameter in &parameters {
            let name = parameter.split('=').next().unwrap_or_default();
            if ["", "dbname", "service"].contains(&name) || CREDENTIALS.contains(&name) {
                continue;
            }
            url.push(separator);
            url.push_str(parameter);
            separator = '&';
        }
        url
    }

    pub(crate) fn has_client_certificate(&self) -> bool {
        self.url.contains("?sslcert=") || self.url.contains("&sslcert=")
    }
}

fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"_-.".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// Tells whether two URLs lead to the same server or database.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity {
    /// The server's start time and port, which are equal for all its databases.
    pub(crate) cluster: String,
    pub(crate) database: String,
}

impl Identity {
    pub(crate) async fn read(sql: &mut Sql) -> Result<Self, Failure> {
        let rows = sql.query(IDENTITY, &[]).await?;
        let row = rows.first().ok_or_else(|| Failure::connection("the server returned no row"))?;
        Ok(Self { cluster: row.try_get("cluster")?, database: row.try_get("database")? })
    }
}

/// A session with an administrator's login, in one database of a primary server.
pub(crate) struct Administrator {
    pub(crate) address: Address,
    pub(crate) target: Target,
    pub(crate) sql: Sql,
    pub(crate) identity: Identity,
    pub(crate) citus_node: Option<CitusNode>,
}

impl Administrator {
    pub(crate) async fn connect(address: Address) -> Result<Self, SetupError> {
        let target = address.target()?;
        let server = Self::connect_if_exists(address).await?;
        server.ok_or_else(|| SetupError::at(&target, "the database does not exist"))
    }

    /// Connects, and refuses a standby or a version that is too old. Returns `None` if the server
    /// lacks the database.
    pub(crate) async fn connect_if_exists(address: Address) -> Result<Option<Self>, SetupError> {
        let target = address.target()?;
        let failed = |failure: Failure| SetupError::at(&target, failure.message);
        let mut sql = match target.sql_with(&SESSION_SETTINGS).await {
            Err(failure) if failure.is_undefined_database() => return Ok(None),
            connected => connected.map_err(failed)?,
        };
        let identity = Identity::read(&mut sql).await.map_err(failed)?;
        let citus_node = CitusNode::read(&sql).await.map_err(failed)?;
        let mut server = Self { address, target, sql, identity, citus_node };

        if server.holds("pg_catalog.current_setting('server_version_num')::int < 150000").await? {
            return Err(server.error("PostgreSQL 15 or newer is required"));
        }
        if server.holds("pg_catalog.pg_is_in_recovery()").await? {
            return Err(server.error("the server is a standby; specify its primary in the URL"));
        }
        Ok(Some(server))
    }

    pub(crate) fn is_citus_worker(&self) -> bool {
        self.citus_node.is_some_and(CitusNode::is_worker)
    }

    pub(crate) fn rename(&mut self, name: &str) -> Result<(), SetupError> {
        name.clone_into(&mut self.address.name);
        self.target = self.address.target()?;
        Ok(())
    }

    pub(crate) fn error(&self, message: &str) -> SetupError {
        SetupError::at(&self.target, message)
    }

    /// Returns the first column of a query's last row.
    pub(crate) async fn text(&mut self, query: &str) -> Result<Option<String>, SetupError> {
        self.sql.text(query).await.map_err(|failure| self.error(&failure.message))
    }

    /// Whether an SQL condition is true.
    pub(crate) async fn holds(&mut self, condition: &str) -> Result<bool, SetupError> {
        Ok(self.text(&format!("SELECT true WHERE {condition}")).await?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::Address;

    #[test]
    fn the_administrators_login_is_replaced() {
        for (url, expected) in [
            (
                "postgresql://root:p%40?@h:1,[::1]:2/x?sslmode=require",
                "h:1,[::1]:2/a%20b?sslmode=require",
            ),
            ("postgres://h?password=p&user=root", "h/a%20b"),
            ("postgres:///x?host=/tmp&dbname=y", "/a%20b?host=/tmp"),
            ("a=postgres://h?sslcert=c&sslrootcert=r&sslkey=k", "h/a%20b?sslrootcert=r"),
        ] {
            let address = Address::parse(url, "a").unwrap();
            assert_eq!(address.url_as("u", "a b"), format!("postgres://u@{expected}"));
        }
    }
}
