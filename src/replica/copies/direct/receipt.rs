//! With several servers, an empty copy table may be complete, and a migration may change where its
//! rows belong. So the end of the load leaves a receipt on every server, as the copy table's
//! comment.

use crate::servers::sharding::Sharding;
use serde::{Deserialize, Serialize};
use untorn_pg_client::{Failure, Sql, literal};

/// What a finished load has written to one server.
#[derive(Serialize, Deserialize)]
pub(super) struct Receipt {
    /// How many rows this server has got.
    pub(super) rows: u64,
    /// Whether the first server has the same rows.
    pub(super) is_duplicate: bool,
    /// The [`layout`] by which the rows were divided, if any.
    pub(super) layout: Option<String>,
}

/// Returns a text that is equal for tables whose rows go to the same servers.
pub(super) fn layout(sharding: &Sharding) -> String {
    format!("{:?} {}", sharding.servers(), sharding.rule().unwrap_or_default())
}

impl Receipt {
    pub(super) fn save_sql(&self, table: &str) -> Result<String, Failure> {
        let text = serde_json::to_string(self).map_err(Failure::connection)?;
        Ok(format!(
            "SET LOCAL synchronous_commit = local; COMMENT ON TABLE {table} IS {}",
            literal(&text)
        ))
    }

    /// Returns a copy table's receipt, or `None` if the table is missing or its load has not
    /// finished.
    pub(super) async fn read(sql: &Sql, table: &str) -> Result<Option<Self>, Failure> {
        let query = format!(
            "SELECT pg_catalog.obj_description(pg_catalog.to_regclass('{table}'), 'pg_class')"
        );
        Ok(sql.shared_text(&query).await?.and_then(|text| serde_json::from_str(&text).ok()))
    }
}
