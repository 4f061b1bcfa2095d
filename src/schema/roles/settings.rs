//! Copies the settings of a database and of its roles (`ALTER … SET`). A value may be a secret, so
//! the daemon only compares digests. Only `untorn init` reads the values.

use super::PUBLIC;
use std::collections::BTreeMap;
use untorn_pg_client::{Failure, Sql, literal, quote};

pub(super) const QUERY: &str = include_str!("settings.sql");

/// The values of the sources' settings, by their digests.
#[derive(Default)]
pub struct SettingValues(BTreeMap<String, String>);

impl SettingValues {
    /// Adds the values of one source.
    pub async fn read(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        for row in sql.query(QUERY, &[]).await? {
            self.0.insert(row.try_get("digest")?, row.try_get("value")?);
        }
        Ok(())
    }

    /// Returns the statement that gives a setting the value with this digest, or `None` if no such
    /// value was read. `altered` is the result of `alter_sql`.
    pub(super) fn set_sql(&self, altered: &str, name: &str, digest: &str) -> Option<String> {
        let value = literal(self.0.get(digest)?);
        if name != "search_path" {
            return Some(format!("{altered} SET {} = {value};", quote(name)));
        }
        // `search_path` is a list, and the server would take a literal as a single element. So the
        // value is set in the session for a moment, and stored with `FROM CURRENT`.
        let block = format!(
            "DECLARE former pg_catalog.text := pg_catalog.current_setting('{name}');
             BEGIN
                PERFORM pg_catalog.set_config('{name}', {value}, true);
                {altered} SET {name} FROM CURRENT;
                PERFORM pg_catalog.set_config('{name}', former, true);
             END"
        );
        Some(format!("DO {};", literal(&block)))
    }
}

/// Returns the beginning of a statement that changes a role's settings in one database only.
pub(super) fn alter_sql(role: &str, database: &str) -> String {
    if role == PUBLIC {
        format!("ALTER DATABASE {}", quote(database))
    } else {
        format!("ALTER ROLE {role} IN DATABASE {}", quote(database))
    }
}
