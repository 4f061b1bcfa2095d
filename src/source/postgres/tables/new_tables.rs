//! Finds new tables that the publication has covered since their creation. The stream carries every
//! row that they ever had, so they need no copy.
//!
//! Such a table was created after a rule that covers it was first seen (`FOR ALL TABLES`, its
//! schema, or a partitioned table above it), and that rule is unchanged. A table for which this
//! cannot be proved is copied.

use super::relation::{PublishedRelation, Relation};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql};

/// The publication's rules, each with a text that changes whenever it is altered, and the next XID.
/// A snapshot's `xmax` would not do, because later XIDs may be running.
const RULES: &str = "
    WITH RECURSIVE b AS (SELECT oid, xmin AS altered, puballtables FROM pg_catalog.pg_publication WHERE pubname = $1),
    parents(oid, version) AS (
        SELECT prrelid, r.oid::text FROM pg_catalog.pg_publication_rel r JOIN b ON b.oid = prpubid
        JOIN pg_catalog.pg_class c ON c.oid = prrelid AND c.relkind = 'p'
        UNION ALL
        SELECT inhrelid, version || '.' || i.xmin FROM parents JOIN pg_catalog.pg_inherits i ON inhparent = parents.oid
        JOIN pg_catalog.pg_class c ON c.oid = inhrelid AND c.relkind = 'p'),
    rules(rule, version) AS (
        SELECT 'all', '' FROM b WHERE puballtables
        UNION ALL
        SELECT 'schema ' || pnnspid, s.oid::text FROM pg_catalog.pg_publication_namespace s JOIN b ON b.oid = pnpubid
        UNION ALL
        SELECT 'parent ' || oid, pg_catalog.min(version) FROM parents GROUP BY oid)
    SELECT rule, pg_catalog.concat_ws('.', b.oid, b.altered, version), bound::text::int8 + pg_catalog.age(bound::xid)
    FROM rules, b, pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) AS s (bound)";

/// For those of these tables that were never rewritten or unlogged, and whose rows have had the same
/// columns: the XID that created it, and the rules that would have covered it from then on. A
/// transaction may fill a table before it moves or attaches it, so the command must match too.
///
/// The planner has no statistics on `xmin`. If it may join on that column and then test `= ANY` for each
/// pair, the time grows with the square of the number of tables.
const CREATIONS: &str = "
    SELECT c.oid, made.xmin::text::int8, ARRAY(
        SELECT 'all'
        UNION ALL
        SELECT 'schema ' || refobjid FROM pg_catalog.pg_depend d
        WHERE classid = 'pg_catalog.pg_class'::regclass AND objid = c.oid
          AND refclassid = 'pg_catalog.pg_namespace'::regclass AND d.xmin = made.xmin AND d.cmin = made.cmin
        UNION ALL
        SELECT 'parent ' || inhparent FROM pg_catalog.pg_inherits i
        WHERE inhrelid = c.oid AND i.xmin = made.xmin AND EXISTS (
            SELECT FROM pg_catalog.pg_attribute a
            WHERE attrelid = c.oid AND attinhcount > 0 AND a.xmin = made.xmin AND a.cmin = made.cmin))
    FROM pg_catalog.unnest($2::oid[]) AS candidates (id)
    JOIN pg_catalog.pg_class c ON c.oid = id
    JOIN pg_catalog.pg_attribute made ON made.attrelid = c.oid AND made.attname = 'tableoid'
    JOIN pg_catalog.pg_publication b ON b.pubname = $1
    WHERE c.relkind = 'r' AND c.relfilenode = c.oid
      -- Its row type follows its name and schema. Rows under a former name may have been excluded.
      AND (SELECT t.xmin = made.xmin AND t.cmin = made.cmin FROM pg_catalog.pg_type t WHERE t.oid = c.reltype)
      -- The rows of a detached partition were sent under the name of its root.
      AND (NOT b.pubviaroot OR c.xmin = made.xmin)
      AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND (attisdropped OR atthasmissing))
      -- A value that was sent with a composite type's dropped attribute would get it as a new one.
      AND NOT EXISTS (
          WITH RECURSIVE types(type) AS (
              SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND atttypid >= 16384
              UNION SELECT part FROM types JOIN pg_catalog.pg_type t ON t.oid = type, LATERAL (
                  SELECT typelem UNION ALL SELECT typbasetype
                  UNION ALL SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = typrelid) p (part)
              WHERE part >= 16384)
          SELECT FROM types JOIN pg_catalog.pg_type t ON t.oid = type
          JOIN pg_catalog.pg_attribute ON attrelid = typrelid AND attisdropped)";

/// A prepared transaction that has created or renamed one of these tables. With NULL: one that has
/// created any table and written to it.
const PREPARED_CREATOR: &str = "
    WITH l AS MATERIALIZED (SELECT * FROM pg_catalog.pg_locks WHERE pid IS NULL)
    SELECT gid FROM l JOIN l x USING (virtualtransaction)
    JOIN pg_catalog.pg_prepared_xacts p ON p.transaction = x.transactionid AND p.database = pg_catalog.current_database()
    WHERE CASE WHEN $1::oid[] IS NULL
        THEN l.mode = 'RowExclusiveLock' AND l.relation NOT IN (SELECT oid FROM pg_catalog.pg_class)
        ELSE l.mode = 'AccessExclusiveLock' AND l.relation = ANY ($1) END LIMIT 1";

#[derive(Clone, Default)]
pub struct NewTables(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    rules: HashMap<String, Rule>,
    /// The tables at the last reading of the publication, if there was one.
    listed: Option<HashMap<u32, String>>,
    /// The tables that the stream has described under a name that was not listed.
    unlisted: Vec<u32>,
    /// Whether `unlisted` accounts for the transactions that earlier connections sent.
    is_unlisted_complete: bool,
    /// The new tables that have not been reported.
    found: HashSet<u32>,
    /// The tables whose changes the stream has sent. A new table with the name of one of them cannot
    /// be told apart from it in the transaction log.
    streamed_ids: HashSet<u32>,
    streamed_names: HashSet<String>,
}

struct Rule {
    version: String,
    /// The next XID when this version was first seen.
    since: i64,
    /// The next XID when it was last seen.
    until: i64,
}

impl Rule {
    /// Whether a recent transaction began after the rule was first seen.
    fn precedes(&self, xid: i64) -> bool {
        let age = (self.until - xid).rem_euclid(1 << 32);
        self.until - age >= self.since
    }
}

async fn read_rules(sql: &mut Sql, publication: &str) -> Result<HashMap<String, Rule>, Failure> {
    let rule = |row: &tokio_postgres::Row| {
        (row.get(0), Rule { version: row.get(1), since: row.get(2), until: row.get(2) })
    };
    Ok(sql.query(RULES, &[&publication]).await?.iter().map(rule).collect())
}

impl NewTables {
    /// Begins again for a stream that is being opened, because another process may have read it.
    pub async fn restart(&self, sql: &mut Sql, publication: &str) -> Result<(), Failure> {
        let rules = read_rules(sql, publication).await?;
        let mut state = self.0.lock();
        *state = State { rules, listed: state.listed.take(), ..State::default() };
        Ok(())
    }

    /// Examines the tables that were just read from the publication, including excluded ones.
    pub async fn update(
        &self,
        sql: &mut Sql,
        publication: &str,
        tables: &[&PublishedRelation],
    ) -> Result<(), Failure> {
        let ids = || {
            tables.iter().filter(|table| table.distributed.is_none()).map(|table| table.relation.id)
        };
        let candidates: Vec<u32> = {
            let State { listed, found, .. } = &*self.0.lock();
            ids()
                .filter(|id| {
                    found.contains(id)
                        || !listed.as_ref().is_some_and(|listed| listed.contains_key(id))
                })
                .collect()
        };
        let mut creations = Vec::new();
        if !candidates.is_empty() {
            creations = sql.query(CREATIONS, &[&publication, &candidates]).await?;
        }
        let mut rules = read_rules(sql, publication).await?;
        let mut state = self.0.lock();
        for (name, rule) in &mut rules {
            if let Some(known) = state.rules.get(name).filter(|known| known.version == rule.version)
            {
                rule.since = known.since;
            }
        }
        let is_covered = |row: &&tokio_postgres::Row| {
            let names: Vec<&str> = row.get(2);
            names.iter().filter_map(|name| rules.get(*name)).any(|rule| rule.precedes(row.get(1)))
        };
        state.found = creations.iter().filter(is_covered).map(|row| row.get(0)).collect();
        (state.rules, state.listed) = (
            rules,
            Some(tables.iter().map(|table| (table.relation.id, table.relation.name())).collect()),
        );
        Ok(())
    }

    /// Records that the stream is about to send changes of a table, which has this name on the
    /// replica.
    pub fn note_streamed(&self, id: u32, name: &str) {
        let mut state = self.0.lock();
        state.streamed_ids.insert(id);
        state.streamed_names.insert(name.to_owned());
    }

    /// Whether the last reading has the table under this name.
    pub fn is_listed(&self, relation: &Relation) -> bool {
        let state = self.0.lock();
        state.listed.as_ref().and_then(|listed| listed.get(&relation.id)) == Some(&relation.name())
    }

    /// Returns a table's name in the last reading.
    pub fn listed_name(&self, id: u32) -> Option<String> {
        self.0.lock().listed.as_ref()?.get(&id).cloned()
    }

    /// Records the stream's description of a table.
    pub fn note_described(&self, relation: &Relation) {
        if !self.is_listed(relation) {
            self.0.lock().unlisted.push(relation.id);
        }
    }

    /// Returns the gid of a prepared transaction whose rows belong to a table that the catalog does not show
    /// yet. That table would be mistaken for a dropped one.
    pub async fn prepared_creator(&self, sql: &mut Sql) -> Result<Option<String>, Failure> {
        let (ids, is_complete) = {
            let state = self.0.lock();
            (state.unlisted.clone(), state.is_unlisted_complete)
        };
        for ids in [(!is_complete).then_some(None), (!ids.is_empty()).then_some(Some(&ids))]
            .into_iter()
            .flatten()
        {
            if let Some(row) = sql.query(PREPARED_CREATOR, &[&ids]).await?.first() {
                return Ok(Some(row.try_get(0).unwrap_or_default()));
            }
        }
        let mut state = self.0.lock();
        let checked = ids.len().min(state.unlisted.len());
        state.unlisted.drain(..checked);
        state.is_unlisted_complete |= !is_complete;
        Ok(None)
    }

    /// Whether a table is new. It is reported as new only once.
    pub fn take(&self, id: u32, name: &str) -> bool {
        let mut state = self.0.lock();
        state.found.remove(&id)
            && !state.streamed_ids.contains(&id)
            && !state.streamed_names.contains(name)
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
