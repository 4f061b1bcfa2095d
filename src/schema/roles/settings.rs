//! The settings of the database and of its roles. Only `untorn init` reads their values.

use super::PUBLIC;
use std::collections::BTreeMap;
use untorn_pg_client::{Failure, Sql, literal, quote};

pub(super) const QUERY: &str = include_str!("settings.sql");

/// The values of the sources' settings, by their digests.
#[derive(Default)]
pub struct SettingValues(BTreeMap<String, String>);

impl SettingValues {
    /// Adds those of a source.
    pub async fn read(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        for row in sql.query(QUERY, &[]).await? {
            self.0.insert(row.try_get("digest")?, row.try_get("value")?);
        }
        Ok(())
    }

    /// Returns the statement that gives a setting the value with this digest.
    pub(super) fn set_sql(&self, altered: &str, name: &str, digest: &str) -> Option<String> {
        let value = literal(self.0.get(digest)?);
        if name != "search_path" {
            return Some(format!("{altered} SET {} = {value};", quote(name)));
        }
        // The server would quote a whole literal as one element of this list.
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
