//! The configured rules by which differing versions of a key are no problem.

use crate::sessions::session::ReplicaSession;
use std::collections::{BTreeMap, BTreeSet};
use untorn_api::tablet::schema::VersionRule;
use untorn_core::record::{TableId, matches_table};
use untorn_pg_client::Failure;
use untorn_pg_client::default_times::IS_DEFAULT_TIME;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedKeyRules {
    /// Tables, each with the server whose version of a key counts. The first match applies.
    pub preferred: Vec<(String, String)>,
    /// The tables whose versions may differ in the columns that default to the current time.
    pub seeded: Vec<String>,
    /// Whether those in `untorn.merged_tables` may too.
    pub keeps_merged_tables: bool,
    /// When rows are adopted without a copy: the tables of which every source has all rows.
    pub complete_at_sources: BTreeSet<String>,
}

fn matches(pattern: &str, table: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => table.starts_with(prefix),
        None => matches_table(pattern, table),
    }
}

impl SharedKeyRules {
    /// Returns the server whose version of a table's keys counts.
    #[must_use]
    pub fn preferred_server(&self, table: &str) -> Option<&str> {
        let rule = self.preferred.iter().find(|(pattern, _)| matches(pattern, table));
        rule.map(|(_, server)| &**server)
    }

    /// Whether the configuration lets a table's versions differ in their default times.
    #[must_use]
    pub fn is_seeded(&self, table: &str) -> bool {
        self.seeded.iter().any(|pattern| matches(pattern, table))
    }
}

impl ReplicaSession {
    /// Returns the rule of each table that has shared keys.
    pub(crate) async fn version_rules(
        &mut self,
        rules: &SharedKeyRules,
    ) -> Result<BTreeMap<TableId, VersionRule>, Failure> {
        let tables = Vec::from_iter(self.shared_tables().await?.iter().copied());
        let mut by_table = BTreeMap::new();
        if tables.is_empty() {
            return Ok(by_table);
        }
        let query = include_str!("default_times.sql").replace("{is_default_time}", IS_DEFAULT_TIME);
        for row in self.query(&query, &[&tables]).await? {
            let Ok(table) = u32::try_from(row.get::<_, i64>("id")) else { continue };
            let name: &str = row.get("table_name");
            let was_merged: bool = row.get("was_merged");
            let preferred_server = rules.preferred_server(name).map(str::to_owned);
            let is_seeded = rules.is_seeded(name) || rules.keeps_merged_tables && was_merged;
            let ignored_columns = if is_seeded { row.get("columns") } else { Vec::new() };
            by_table.insert(TableId(table), VersionRule { preferred_server, ignored_columns });
        }
        Ok(by_table)
    }
}
