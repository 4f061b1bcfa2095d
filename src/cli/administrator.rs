//! An administrator's session at one server, for the commands that set untorn up and remove it.

use crate::CommandError;
use untorn_pg_client::{Failure, Sql, Target};

/// The parameters of a URL that identify its user, and so are never passed on to another.
const CREDENTIALS: [&str; 6] = ["user", "password", "passfile", "sslcert", "sslkey", "sslpassword"];

const SESSION_SETTINGS: [(&str, &str); 3] =
    [("search_path", ""), ("lock_timeout", "10s"), ("default_transaction_read_only", "off")];

const IDENTITY: &str = "SELECT pg_catalog.concat(pg_catalog.pg_postmaster_start_time(), pg_catalog.current_setting('port')) AS cluster,
    pg_catalog.current_database()::text AS database";

/// A server as the command line names it.
#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) name: String,
    /// Whether the user has chosen the name.
    pub(crate) is_named: bool,
    url: String,
}

impl Address {
    /// `argument` is `URL`, `env:VARIABLE` or `file:PATH`, perhaps after `NAME=`.
    pub(crate) fn parse(argument: &str, default_name: &str) -> Result<Self, CommandError> {
        let named = argument.split_once('=').filter(|(name, _)| !name.contains(':'));
        let (name, text) = named.unwrap_or((default_name, argument));
        let url = match text.split_once(':') {
            Some(("env", variable)) => std::env::var(variable).map_err(|error| error.to_string()),
            Some(("file", path)) => {
                std::fs::read_to_string(path).map_err(|error| error.to_string())
            }
            _ => Ok(text.to_owned()),
        };
        let url = url.map_err(|error| CommandError::of(format!("{name}: {text}: {error}")))?;
        Ok(Self { name: name.to_owned(), is_named: named.is_some(), url: url.trim().to_owned() })
    }

    pub(crate) fn target(&self) -> Result<Target, CommandError> {
        Target::parse(&self.name, &self.url, None)
            .map_err(|error| CommandError::of(format!("{}: {error}", self.name)))
    }

    /// Returns the same login for another database of the server.
    pub(crate) fn in_database(&self, database: &str) -> Self {
        // The last value in a URL counts.
        let mark = if self.url.contains('?') { '&' } else { '?' };
        let url = format!("{}{mark}dbname={}", self.url, percent_encode(database));
        Self { url, ..self.clone() }
    }

    /// Returns a URL of the server with this user and database, and without the administrator's credentials.
    pub(crate) fn url_as(&self, user: &str, database: &str) -> String {
        let rest = self.url.split_once("://").map_or(&*self.url, |(_, rest)| rest);
        let login = rest.split('/').next().and_then(|authority| authority.find('@'));
        let rest = &rest[login.map_or(0, |at| at + 1)..];
        let (hosts, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_kept = |pair: &&str| {
            let name = pair.split('=').next().unwrap_or_default();
            !(name.is_empty() || name == "dbname" || CREDENTIALS.contains(&name))
        };
        let query = query.split('&').filter(is_kept).collect::<Vec<_>>().join("&");
        let hosts = hosts.split('/').next().unwrap_or_default();
        let mark = if query.is_empty() { "" } else { "?" };
        format!(
            "postgres://{}@{hosts}/{}{mark}{query}",
            percent_encode(user),
            percent_encode(database)
        )
    }

    pub(crate) fn has_client_certificate(&self) -> bool {
        self.url.contains("?sslcert=") || self.url.contains("&sslcert=")
    }
}

fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"_-.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Tells whether two URLs lead to the same server or database.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity {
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

pub(crate) struct Administrator {
    pub(crate) address: Address,
    pub(crate) target: Target,
    pub(crate) sql: Sql,
    pub(crate) identity: Identity,
}

impl Administrator {
    pub(crate) async fn connect(address: Address) -> Result<Self, CommandError> {
        let target = address.target()?;
        let missing = format!("{}: the database does not exist", target.label());
        Self::connect_if_exists(address).await?.ok_or(CommandError::Failed(missing))
    }

    /// Returns `None` if the server lacks the database.
    pub(crate) async fn connect_if_exists(address: Address) -> Result<Option<Self>, CommandError> {
        let target = address.target()?;
        let failed = |failure: Failure| error_at(&target, &failure.message);
        let mut sql = match target.sql_with(&SESSION_SETTINGS).await {
            Err(failure) if failure.is_undefined_database() => return Ok(None),
            connected => connected.map_err(failed)?,
        };
        let identity = Identity::read(&mut sql).await.map_err(failed)?;
        let mut server = Self { address, target, sql, identity };
        if server.holds("pg_catalog.current_setting('server_version_num')::int < 150000").await? {
            return Err(server.error("PostgreSQL 15 or newer is required"));
        }
        if server.holds("pg_catalog.pg_is_in_recovery()").await? {
            return Err(server.error("the server is a standby; specify its primary in the URL"));
        }
        Ok(Some(server))
    }

    pub(crate) fn rename(&mut self, name: &str) -> Result<(), CommandError> {
        name.clone_into(&mut self.address.name);
        self.target = self.address.target()?;
        Ok(())
    }

    pub(crate) fn error(&self, message: &str) -> CommandError {
        error_at(&self.target, message)
    }

    /// Returns the first column of a query's last row.
    pub(crate) async fn text(&mut self, query: &str) -> Result<Option<String>, CommandError> {
        self.sql.text(query).await.map_err(|failure| self.error(&failure.message))
    }

    pub(crate) async fn holds(&mut self, condition: &str) -> Result<bool, CommandError> {
        Ok(self.text(&format!("SELECT true WHERE {condition}")).await?.is_some())
    }
}

/// Returns the name that `untorn init` gives a source's slot.
pub(crate) fn slot_name(prefix: &str, source: &str) -> String {
    format!("{prefix}_{}", source.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
}

/// Lists at most `limit` names, and counts the others.
pub(crate) fn first_names(names: &[impl AsRef<str>], limit: usize) -> String {
    let shown: Vec<&str> = names.iter().take(limit).map(AsRef::as_ref).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

pub(crate) fn error_at(target: &Target, message: &str) -> CommandError {
    CommandError::of(format!("{}: {message}", target.label()))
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
