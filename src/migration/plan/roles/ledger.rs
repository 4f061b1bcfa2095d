//! Reads and writes `untorn.role_ledger`, which records the facts about roles, such as memberships
//! and attributes, that the replica has received from a source. Any other fact was granted by the
//! replica's administrator, and is never revoked.

use super::Fact;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql, own_schema};

const LOAD: &str = "SELECT fact, revoked_at > pg_catalog.now() - interval '1 hour' AS is_recent
    FROM untorn.role_ledger";

const SAVE: &str = include_str!("save_ledger.sql");

#[derive(Clone, PartialEq, Default)]
pub(super) struct RoleLedger {
    /// The facts that came from a source, and are revoked when a source revokes them.
    pub(super) followed: BTreeSet<Fact>,
    /// The logins and CONNECT privileges that untorn has revoked. It grants no others, because the
    /// administrator decides who may connect to the replica.
    pub(super) revoked: BTreeSet<Fact>,
    /// The subset of `revoked` that was revoked within the last hour.
    pub(super) recent: BTreeSet<Fact>,
    /// The roles that `untorn init` has created, and that the daemon has not seen at a source yet.
    /// They are not dropped, because they may belong to a shard that the daemon learns of only at
    /// its next start.
    pub(super) expected: BTreeSet<String>,
}

/// The JSON in one row.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Entry {
    Fact(Fact),
    Expected { expected: String },
}

impl RoleLedger {
    /// Reads the ledger, which a primary that has never been the replica lacks.
    pub(super) async fn load(sql: &mut Sql) -> Result<Self, Failure> {
        let mut ledger = Self::default();
        if !own_schema::has_table(sql, "role_ledger").await? {
            return Ok(ledger);
        }

        for row in sql.query(LOAD, &[]).await? {
            let fact =
                match serde_json::from_str(row.try_get("fact")?).map_err(Failure::connection)? {
                    Entry::Fact(fact) => fact,
                    Entry::Expected { expected } => {
                        ledger.expected.insert(expected);
                        continue;
                    }
                };
            // The column is NULL for a fact that has not been revoked.
            let Some(is_recent) = row.try_get("is_recent")? else {
                ledger.followed.insert(fact);
                continue;
            };
            if is_recent {
                ledger.recent.insert(fact.clone());
            }
            ledger.revoked.insert(fact);
        }
        Ok(ledger)
    }

    pub(super) async fn save(&self, sql: &mut Sql) -> Result<(), Failure> {
        let expected = self.expected.iter().cloned().map(|expected| Entry::Expected { expected });
        let current = texts(self.followed.iter().cloned().map(Entry::Fact).chain(expected))?;
        let revoked = texts(self.revoked.iter().cloned().map(Entry::Fact))?;
        sql.query(SAVE, &[&current, &revoked]).await?;
        Ok(())
    }
}

fn texts(entries: impl Iterator<Item = Entry>) -> Result<Vec<String>, Failure> {
    entries.map(|entry| serde_json::to_string(&entry).map_err(Failure::connection)).collect()
}
