//! Finds new tables that the publication has covered since their creation. The stream carries every
//! row that they ever had, so they need no copy.
//!
//! Such a table was created after a rule that covers it was first seen (`FOR ALL TABLES`, its
//! schema, or a partitioned table above it), and that rule is unchanged. A table for which this
//! cannot be proved is copied.
//!
//! A *report* is the list of tables that the transaction leader is given. `Reports` calls `update`
//! for each one, and the stream records here which tables it has seen.

use super::described::{Described, Tables};
use super::relation::Relation;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql};

/// The publication's rules, each with a text that changes whenever it is altered, and the next XID.
/// A snapshot's `xmax` would not do, because later XIDs may be running.
const RULES: &str = include_str!("publication_rules.sql");

const PREPARED_CREATOR: &str = include_str!("prepared_creator.sql");

/// Decides which tables of a report need no copy. Shared by a source and its stream.
#[derive(Default)]
pub struct NewTables(Mutex<State>);

/// A publication's rules, by name.
pub type Rules = HashMap<String, Rule>;

#[derive(Default)]
struct State {
    rules: Rules,
    /// The tables of the last report.
    listed: Arc<Tables>,
    /// The tables that the stream has described under a name that was not listed.
    unlisted: Vec<u32>,
    /// Whether `unlisted` accounts for the transactions that earlier connections sent.
    is_unlisted_complete: bool,
    /// The tables whose changes the stream has sent. A new table with the name of one of them
    /// cannot be told apart from it in the transaction log.
    streamed_ids: HashSet<u32>,
    streamed_names: HashSet<String>,
    /// The tables whose changes the stream has ignored. A renamed schema leaves no trace in their
    /// catalog rows.
    ignored_ids: HashSet<u32>,
}

/// One way in which a publication covers future tables, and how long it has been unchanged.
#[derive(Clone)]
pub struct Rule {
    /// A text that changes whenever the rule is altered.
    version: String,
    /// The next XID when this version was first seen.
    since: i64,
    /// The next XID when it was last seen.
    until: i64,
}

impl Rule {
    /// Whether a recent transaction began after the rule was first seen.
    fn precedes(&self, xid: i64) -> bool {
        // The catalog's XIDs have 32 bits and wrap around, whereas `since` and `until` have 64.
        let age = (self.until - xid).rem_euclid(1 << 32);
        self.until - age >= self.since
    }
}

/// Reads a publication's rules, as if each were seen for the first time.
pub async fn read_rules(sql: &Sql, publication: &str) -> Result<Rules, Failure> {
    let mut rules = Rules::new();
    for row in sql.query_cached(RULES, &[&publication]).await? {
        let next_xid = row.get("next_xid");
        let rule = Rule { version: row.get("version"), since: next_xid, until: next_xid };
        rules.insert(row.get("rule"), rule);
    }
    Ok(rules)
}

/// Returns the gid of a prepared transaction that creates one of `tables`, or any table if that is
/// `None`.
async fn find_prepared_creator(
    sql: &Sql,
    tables: Option<&[u32]>,
) -> Result<Option<String>, Failure> {
    let rows = sql.query_cached(PREPARED_CREATOR, &[&tables]).await?;
    Ok(rows.first().map(|row| row.try_get("gid").unwrap_or_default()))
}

impl NewTables {
    /// Resets the state for a stream that is being opened. Another process may have read the stream
    /// meanwhile, so it is no longer known which tables it has sent.
    pub async fn restart(&self, sql: &Sql, publication: &str) -> Result<(), Failure> {
        let rules = read_rules(sql, publication).await?;
        let mut state = self.0.lock();
        *state = State { rules, listed: Arc::clone(&state.listed), ..State::default() };
        Ok(())
    }

    /// Records the tables of a report, and returns the OIDs of the new ones that need no copy.
    ///
    /// `read` has the publication's rules if the report includes a new reading of the catalog.
    /// `created` has the tables that notes show to have been published since their creation.
    pub fn update(
        &self,
        tables: &Arc<Tables>,
        read: Option<&Rules>,
        created: &BTreeSet<u32>,
    ) -> BTreeSet<u32> {
        let mut state = self.0.lock();
        // An unchanged rule keeps the time at which it was first seen.
        if let Some(mut rules) = read.cloned() {
            for (name, rule) in &mut rules {
                if let Some(known) =
                    state.rules.get(name).filter(|known| known.version == rule.version)
                {
                    rule.since = known.since;
                }
            }
            state.rules = rules;
        }

        let before = std::mem::replace(&mut state.listed, Arc::clone(tables));
        let is_covered = |table: &Described| {
            let Some(creation) = table.entry.creation() else { return false };
            let mut rules = creation.rules.iter().filter_map(|name| state.rules.get(name));

            // Only a new reading proves that the rule was still unchanged after the creation.
            read.is_some() && rules.any(|rule| rule.precedes(creation.xid))
        };
        let is_new = |table: &&Arc<Described>| {
            let oid = table.entry.oid;
            before.get(oid).is_none()
                && table.relation.distributed.is_none()
                && (created.contains(&oid) || is_covered(table))
                && !state.ignored_ids.contains(&oid)
                && !state.streamed_ids.contains(&oid)
                && !state.streamed_names.contains(&table.relation.name)
        };
        tables.iter().filter(is_new).map(|table| table.entry.oid).collect()
    }

    /// Records that the stream is about to send changes of a table, which has this name on the
    /// replica.
    pub fn note_streamed(&self, id: u32, name: &str) {
        let mut state = self.0.lock();
        state.streamed_ids.insert(id);
        state.streamed_names.insert(name.to_owned());
    }

    /// Records that the stream ignores changes of a table, because its name is not replicated.
    pub fn note_ignored(&self, id: u32) {
        self.0.lock().ignored_ids.insert(id);
    }

    /// Whether the last report has the table under this name.
    pub fn is_listed(&self, relation: &Relation) -> bool {
        self.listed_name(relation.id) == Some(relation.name())
    }

    /// Returns a table's name in the last report.
    pub fn listed_name(&self, id: u32) -> Option<String> {
        self.0.lock().listed.get(id).map(|table| table.relation.relation.name())
    }

    /// Records the stream's description of a table.
    pub fn note_described(&self, relation: &Relation) {
        if !self.is_listed(relation) {
            self.0.lock().unlisted.push(relation.id);
        }
    }

    /// Returns the gid of a prepared transaction whose rows belong to a table that the catalog does
    /// not show yet. That table would be mistaken for a dropped one.
    pub async fn prepared_creator(&self, sql: &Sql) -> Result<Option<String>, Failure> {
        let (ids, is_complete) = {
            let state = self.0.lock();
            (state.unlisted.clone(), state.is_unlisted_complete)
        };
        // An earlier connection may have sent such a transaction, whose tables are not in `ids`.
        if !is_complete && let Some(gid) = find_prepared_creator(sql, None).await? {
            return Ok(Some(gid));
        }
        if !ids.is_empty()
            && let Some(gid) = find_prepared_creator(sql, Some(&ids)).await?
        {
            return Ok(Some(gid));
        }

        // The stream may have added tables, or have been reopened, during the queries.
        let mut state = self.0.lock();
        let checked = ids.len().min(state.unlisted.len());
        state.unlisted.drain(..checked);
        if !is_complete {
            state.is_unlisted_complete = true;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::Rule;

    #[test]
    fn xids_are_compared_across_wraparound() {
        let epoch = 1 << 32;
        let rule = Rule { version: String::new(), since: epoch - 10, until: epoch + 10 };
        assert!(rule.precedes(epoch - 10) && rule.precedes(5));
        assert!(!rule.precedes(epoch - 11) && !rule.precedes(11));
    }
}
