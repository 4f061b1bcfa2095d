//! Remembers which of the sources' columns must not reach the replica (rule "excluded columns").
//!
//! A pattern matches a name, and the column must stay excluded under every later one. So each match
//! is recorded with the table's OID and the attribute number. A column that may have had such a name
//! is not read until the stream has told its history, and is withheld if it never does. The records
//! are durable at the replica before anything relies on them.
//!
//! | file | subject |
//! |---|---|
//! | `known` | the state of each column |
//! | `learned` | the names that excluded columns have had |
//! | `examine` | deciding about new columns |
//! | `registry`, `store` | sharing and storing the state |
//!
//! A server's stream, its copies and the reader of its schema share one [`ExcludedColumns`].

mod examine;
mod known;
mod learned;
mod registry;
mod store;
#[cfg(test)]
mod tests;

pub use known::{Column, ColumnName, Known, UNNAMED, WITHHELD};
pub use registry::{ColumnPolicy, Registry};

use crate::triggers::Triggers;
use examine::{Candidate, Unexamined};
use known::{Fact, NewColumns, Rules};
use registry::State;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use store::{Change, Record};
use tracing::info;
use untorn_core::naming::columns::Attribute;
use untorn_core::timeline::columns::TableColumns;
use untorn_pg_client::{Failure, Sql};

/// An excluded column as its server's catalog shows it.
pub struct Found {
    pub column: Column,
    /// Whether it is part of the key that identifies its table's rows, or of the partition key.
    pub is_key: bool,
}

/// What the catalog shows about some columns, and the stream has yet to reach.
pub struct Unexplained {
    /// Columns whose history the stream has not told yet.
    unexamined: Vec<Candidate>,
    /// Withheld columns that have been dropped.
    dropped: Vec<(u32, i16)>,
}

/// The excluded and withheld columns of one source server.
#[derive(Clone)]
pub struct ExcludedColumns {
    registry: Arc<Registry>,
    server: String,
    rules: Arc<Rules>,
}

/// Compares the configuration, and not what has been found with it.
impl PartialEq for ExcludedColumns {
    fn eq(&self, other: &Self) -> bool {
        self.server == other.server && self.rules == other.rules
    }
}

impl Eq for ExcludedColumns {}

impl fmt::Debug for ExcludedColumns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.policy().fmt(f)
    }
}

impl ExcludedColumns {
    #[must_use]
    pub fn policy(&self) -> &ColumnPolicy {
        &self.registry.policy
    }

    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns what is known now. It is complete only once the records have been loaded.
    #[must_use]
    pub fn known(&self) -> Known {
        let mut state = self.registry.state.lock();
        let database = state.database(&self.server);
        state.known(database, &self.rules)
    }

    /// Returns the withheld columns that the catalog had at the last [`Self::refresh`].
    #[must_use]
    pub fn withheld(&self) -> BTreeSet<ColumnName> {
        self.registry.state.lock().server(&self.server).withheld.clone()
    }

    /// Makes all records durable.
    pub async fn save(&self) -> Result<(), Failure> {
        self.registry.save().await
    }

    fn add_unsaved(&self, state: &mut State, change: Change) {
        let database = state.database(&self.server);
        state.unsaved.push(Record {
            database,
            shard_group: self.rules.shard_group.clone(),
            change,
        });
    }

    /// Runs a function that adds facts and returns the new ones. They are durable after
    /// [`Self::save`].
    fn record(&self, add: impl FnOnce(&mut Known) -> Vec<Fact>) {
        let state = &mut *self.registry.state.lock();
        let database = state.database(&self.server);
        let mut facts = state.change(&database, &self.rules, add);
        // Facts of one kind are stored by one statement, and no other kind depends on this one.
        facts.sort_by_key(|fact| matches!(fact, Fact::Examined { .. }));
        for fact in facts {
            if let Fact::Omitted(Column { name, rule, is_partition: false, .. }) = &fact
                && rule != WITHHELD
            {
                let column = name.to_pattern();
                info!(parent: None, stream = self.server, %column, rule, "excluding a column");
            }
            self.add_unsaved(state, Change::Fact(fact));
        }
    }

    fn record_fact(&self, fact: Fact) {
        self.record(|known| if known.add(&fact) { vec![fact] } else { Vec::new() });
    }

    /// Records an excluded column of the database that [`Self::refresh`] has last read.
    pub fn note(&self, column: Column) {
        self.record_fact(Fact::Omitted(column));
    }

    /// Records what the notes of a committed transaction say.
    pub fn follow(&self, tables: &[Arc<TableColumns>]) {
        self.record(|known| known.follow(tables.iter().map(Arc::as_ref)));
    }

    /// Keeps the notes of a prepared transaction until [`Self::end_prepared`].
    pub fn prepare(&self, xid: u32, tables: Vec<Arc<TableColumns>>) {
        let state = &mut *self.registry.state.lock();
        let database = state.database(&self.server);
        state.prepared.insert((database, xid), tables.clone());
        self.add_unsaved(state, Change::Prepared { xid, tables });
    }

    /// Follows or discards the notes of a prepared transaction. Returns whether it had any.
    pub fn end_prepared(&self, xid: u32, has_committed: bool) -> bool {
        let mut state = self.registry.state.lock();
        if state.prepared.is_empty() {
            return false;
        }
        let database = state.database(&self.server);
        let Some(tables) = state.prepared.remove(&(database, xid)) else { return false };
        drop(state);
        if has_committed {
            self.follow(&tables);
        }
        self.add_unsaved(&mut self.registry.state.lock(), Change::Ended { xid });
        true
    }

    /// Records that this process opens the server's stream as `role`. The slot exists by now, so the
    /// notes about all later columns will arrive.
    pub async fn on_opened(&self, sql: &Sql, role: &str) -> Result<(), Failure> {
        self.registry.state.lock().server(&self.server).role = Some(role.to_owned());
        self.refresh(sql).await.map(drop)
    }

    /// Finds the excluded columns in the catalog that a session sees, examines the new ones, and
    /// records the results durably.
    pub async fn refresh(&self, sql: &Sql) -> Result<Vec<Found>, Failure> {
        self.registry.load().await?;
        let mut found = self.find(sql).await?;
        // The first query shows which database this is, and that decides which numbers count.
        if found.is_none() {
            found = self.find(sql).await?;
        }
        self.examine(sql).await?;
        self.save().await?;
        Ok(found.unwrap_or_default())
    }

    /// Records the excluded columns that the catalog has. Returns `None` if it is that of another
    /// database than was assumed.
    async fn find(&self, sql: &Sql) -> Result<Option<Vec<Found>>, Failure> {
        let origin = self.registry.state.lock().server(&self.server).origin.clone();
        let known = self.known();
        let patterns = known.learned.like_patterns(&self.rules.excluded);
        let schemas = Vec::from_iter(patterns.iter().map(|(name, _)| &name.schema));
        let tables = Vec::from_iter(patterns.iter().map(|(name, _)| &name.table));
        let columns = Vec::from_iter(patterns.iter().map(|(name, _)| &name.column));
        let rules = Vec::from_iter(patterns.iter().map(|(_, rule)| *rule));

        let mut relations = Vec::new();
        let mut numbers = Vec::new();
        let mut known_rules = Vec::new();
        let mut known_schemas = Vec::new();
        let mut known_tables = Vec::new();
        for (&(relation, number), history) in &*known.numbered.omitted {
            for (schema, table) in &history.tables {
                relations.push(relation);
                numbers.push(number);
                known_rules.push(history.rule.clone());
                known_schemas.push(schema.clone());
                known_tables.push(table.clone());
            }
        }
        // While `known` exists, a new record would copy all others.
        drop(known);

        let rows = sql
            .query_cached(
                include_str!("find.sql"),
                &[
                    &schemas,
                    &tables,
                    &columns,
                    &rules,
                    &relations,
                    &numbers,
                    &known_rules,
                    &known_schemas,
                    &known_tables,
                    &origin,
                ],
            )
            .await?;
        let mut found = Vec::new();
        for row in rows {
            let actual: String = row.try_get("origin")?;
            if actual != origin {
                self.registry.state.lock().server(&self.server).origin = actual;
                return Ok(None);
            }
            if row.try_get::<_, Option<u32>>("relation")?.is_some() {
                let column = Column::from_row(&row)?;
                self.note(column.clone());
                found.push(Found { column, is_key: row.try_get("is_key")? });
            }
        }
        Ok(Some(found))
    }

    /// Decides about the catalog's unexamined and withheld columns, as far as that needs no notes.
    async fn examine(&self, sql: &Sql) -> Result<(), Failure> {
        let role = self.registry.state.lock().server(&self.server).role.clone();
        let Some(role) = role else { return Ok(()) };
        let has_history = Triggers::write_history(sql, &role).await?;
        let new_columns = if has_history { NewColumns::Noted } else { NewColumns::Polled };
        let unexamined = if self.known().numbered.examined.new_columns.is_none() {
            Unexamined::Original
        } else if has_history && !self.rules.withholds_new {
            Unexamined::Awaited
        } else {
            Unexamined::Unknown
        };
        let candidates = self.read_candidates(sql).await?;
        self.record(|known| {
            let mut facts = known.examine(&candidates, unexamined);
            known.add_all([Fact::Examines(new_columns)], &mut facts);
            facts
        });

        let withheld = self.withheld_among(&candidates);
        let dropped = self.read_dropped(sql).await?;
        let mut state = self.registry.state.lock();
        let server = state.server(&self.server);
        server.withheld = withheld;
        server.unexamined = candidates;
        server.dropped = dropped;
        Ok(())
    }

    /// Returns the tables and the attribute numbers of the withheld columns.
    fn withheld_numbers(&self) -> (Vec<u32>, Vec<i16>) {
        let omitted = self.known().numbered.omitted;
        let withheld = omitted.iter().filter(|(_, history)| history.rule == WITHHELD);
        withheld.map(|(key, _)| *key).unzip()
    }

    async fn read_dropped(&self, sql: &Sql) -> Result<Vec<(u32, i16)>, Failure> {
        let (relations, numbers) = self.withheld_numbers();
        let mut dropped = Vec::new();
        if !relations.is_empty() {
            let query = include_str!("dropped.sql");
            for row in sql.query_cached(query, &[&relations, &numbers]).await? {
                dropped.push((row.try_get("attrelid")?, row.try_get("attnum")?));
            }
        }
        Ok(dropped)
    }

    async fn read_candidates(&self, sql: &Sql) -> Result<Vec<Candidate>, Failure> {
        let (tables, highest): (Vec<u32>, Vec<i16>) =
            self.known().numbered.examined.highest.iter().unzip();
        let (relations, numbers) = self.withheld_numbers();

        let query = include_str!("candidates.sql");
        let mut candidates = Vec::new();
        for row in sql.query_cached(query, &[&tables, &highest, &relations, &numbers]).await? {
            let root: Option<u32> = row.try_get("root")?;
            let root = root.zip(row.try_get("root_number")?);
            candidates.push(Candidate { column: Column::from_row(&row)?, root });
        }
        Ok(candidates)
    }

    /// Returns the unexamined and the dropped columns that the catalog has shown so far. The caller
    /// then finds out where the server's WAL ends, and passes both to [`Self::await_notes`].
    #[must_use]
    pub fn unexamined(&self) -> Unexplained {
        let known = self.known();
        let mut state = self.registry.state.lock();
        let server = state.server(&self.server);
        server.unexamined.retain(|it| !known.is_examined(it.column.relation, it.column.number));
        server.dropped.retain(|(relation, number)| known.is_withheld(*relation, *number));
        Unexplained { unexamined: server.unexamined.clone(), dropped: server.dropped.clone() }
    }

    /// Expects the notes about these columns by a WAL position, unless others are still expected.
    pub fn await_notes(&self, Unexplained { unexamined, dropped }: Unexplained, position: u64) {
        let mut state = self.registry.state.lock();
        let server = state.server(&self.server);
        if !unexamined.is_empty() {
            server.awaited.get_or_insert((unexamined, position));
        }
        if !dropped.is_empty() {
            server.leaving.get_or_insert((dropped, position));
        }
    }

    /// Forgets the withheld columns that were dropped before `logged`, the position before which the
    /// stream never resumes. Another column may take such a column's name, and a stream without a
    /// history could never tell the two apart.
    pub fn forget_dropped(&self, logged: u64) {
        let is_due = |(_, position): &mut (Vec<(u32, i16)>, u64)| *position <= logged;
        let gone = self.registry.state.lock().server(&self.server).leaving.take_if(is_due);
        for (relation, number) in gone.into_iter().flat_map(|(columns, _)| columns) {
            self.record_fact(Fact::Admitted { relation, number });
        }
    }

    /// Withholds the columns whose notes are missing, although the stream has `reached` the position
    /// by which they were expected.
    pub async fn withhold_overdue(&self, reached: u64) -> Result<(), Failure> {
        let is_due = |(_, position): &mut (Vec<Candidate>, u64)| *position <= reached;
        let overdue = self.registry.state.lock().server(&self.server).awaited.take_if(is_due);
        if let Some((candidates, _)) = overdue {
            self.record(|known| known.examine(&candidates, Unexamined::Unknown));
            let withheld = self.withheld_among(&candidates);
            self.registry.state.lock().server(&self.server).withheld.extend(withheld);
        }
        self.save().await
    }

    fn withheld_among(&self, candidates: &[Candidate]) -> BTreeSet<ColumnName> {
        let known = self.known();
        let mut names = BTreeSet::new();
        for Candidate { column, .. } in candidates {
            let is_listed = !column.is_partition && column.name.column != UNNAMED;
            if is_listed && known.is_withheld(column.relation, column.number) {
                names.insert(column.name.clone());
            }
        }
        names
    }
}

/// Returns the columns that a table has or has had, by their attribute numbers, with their current
/// names. None is marked as excluded. The result is empty if the catalog does not show the table.
pub async fn read_attributes(
    sql: &Sql,
    relation: u32,
    publication: &str,
) -> Result<BTreeMap<i16, Attribute>, Failure> {
    let mut attributes = BTreeMap::new();
    for row in sql.query_cached(include_str!("attributes.sql"), &[&relation, &publication]).await? {
        let name: Option<String> = row.try_get("name")?;
        let attribute = Attribute {
            names: name.into_iter().collect(),
            is_excluded: false,
            is_always_sent: row.try_get("is_always_sent")?,
        };
        attributes.insert(row.try_get("attnum")?, attribute);
    }
    Ok(attributes)
}
