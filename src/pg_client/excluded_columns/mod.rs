//! Remembers which of the sources' columns `source.exclude_columns` keeps from the replica
//! (rule "excluded columns").
//!
//! A pattern matches a name, and the column must stay excluded under every later one. So each match
//! is recorded with the table's OID and the attribute number, and each new name becomes a pattern
//! for all shards. The records are durable at the replica before anything relies on them. A record
//! counts for as long as its pattern is configured.
//!
//! A server's stream, its copies and the reader of its schema share one [`ExcludedColumns`].

mod known;
mod store;

pub use known::{Column, ColumnName, Known};

use crate::{Failure, Sql, Target};
use known::{Named, Numbered, Rule};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use store::Record;
use tokio::sync::OnceCell;
use untorn_core::naming::columns::{Attribute, ColumnPattern};
use untorn_core::naming::schema_at_source;

/// The excluded columns of all sources.
pub struct Registry {
    patterns: Vec<ColumnPattern>,
    /// The server that stores the records. Without one, they last only as long as this value.
    replica: Option<Target>,
    state: Mutex<State>,
    loaded: OnceCell<()>,
    /// Held while records are being saved.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    by_server: BTreeMap<String, Arc<Numbered>>,
    by_shard_group: BTreeMap<String, Arc<Named>>,
    unsaved: Vec<Record>,
}

impl State {
    /// Adds a record, and returns whether it says anything new.
    fn add(&mut self, Record { server, shard_group, origin, column }: &Record) -> bool {
        let Column { relation, number, name, rule, has_children, is_partition } = column;
        let mut is_new = false;

        let numbered = self.by_server.entry(server.clone()).or_default();
        // In a restored dump or an upgraded cluster, only the names are certain to be the same.
        if numbered.origin != *origin {
            *numbered = Arc::new(Numbered { origin: origin.clone(), ..Numbered::default() });
        }
        let history = numbered.columns.get(&(*relation, *number));
        if history.is_none_or(|history| !history.names.contains(&name.column)) {
            let history = Arc::make_mut(numbered).columns.entry((*relation, *number)).or_default();
            history.rule.clone_from(rule);
            history.names.insert(name.column.clone());
            is_new = true;
        }

        let named = self.by_shard_group.entry(shard_group.clone()).or_default();
        if (*has_children || !is_partition) && !named.rules.contains_key(name) {
            Arc::make_mut(named).rules.insert(name.clone(), rule.clone());
            is_new = true;
        }
        if *has_children && !named.inheritable.contains(&name.column) {
            Arc::make_mut(named).inheritable.insert(name.column.clone());
            is_new = true;
        }
        is_new
    }
}

impl Registry {
    #[must_use]
    pub fn new(patterns: Vec<ColumnPattern>, replica: Option<Target>) -> Arc<Self> {
        Arc::new(Self {
            patterns,
            replica,
            state: Mutex::default(),
            loaded: OnceCell::new(),
            saving: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the view of one source server, which has the schema `base` at the replica. A pattern
    /// may name a schema as either side does.
    #[must_use]
    pub fn of_server(self: &Arc<Self>, server: &str, base: Option<&str>) -> ExcludedColumns {
        let mut rules = Vec::new();
        for pattern in &self.patterns {
            let text = pattern.to_string();
            if let Some(schema) = base.and_then(|base| schema_at_source(base, &pattern.schema)) {
                let pattern = ColumnPattern { schema: schema.to_owned(), ..pattern.clone() };
                rules.push(Rule { text: text.clone(), pattern });
            }
            rules.push(Rule { text, pattern: pattern.clone() });
        }
        ExcludedColumns {
            registry: Arc::clone(self),
            server: server.to_owned(),
            shard_group: base.unwrap_or_default().to_owned(),
            rules: rules.into(),
        }
    }
}

/// An excluded column as its server's catalog shows it.
pub struct Found {
    pub column: Column,
    /// Whether it is part of the key that identifies its table's rows, or of the partition key.
    pub is_key: bool,
}

/// The excluded columns of one source server.
#[derive(Clone)]
pub struct ExcludedColumns {
    registry: Arc<Registry>,
    server: String,
    shard_group: String,
    rules: Arc<[Rule]>,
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
        f.debug_list().entries(self.patterns().iter().map(ToString::to_string)).finish()
    }
}

/// Returns the LIKE pattern that matches only this name.
fn exactly(name: &str) -> String {
    name.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_")
}

impl ExcludedColumns {
    /// Returns the configured patterns.
    #[must_use]
    pub fn patterns(&self) -> &[ColumnPattern] {
        &self.registry.patterns
    }

    /// Returns what is known now. It is complete only after [`Self::load`].
    #[must_use]
    pub fn known(&self) -> Known {
        let mut state = self.registry.state.lock();
        let numbered = Arc::clone(state.by_server.entry(self.server.clone()).or_default());
        let named = Arc::clone(state.by_shard_group.entry(self.shard_group.clone()).or_default());
        Known { rules: Arc::clone(&self.rules), numbered, named }
    }

    /// Reads the records of earlier processes, unless that has been done.
    pub async fn load(&self) -> Result<(), Failure> {
        let Registry { replica: Some(replica), state, loaded, .. } = &*self.registry else {
            return Ok(());
        };
        let load = async || {
            let records = store::load(replica).await?;
            let mut state = state.lock();
            for record in &records {
                if self.rules.iter().any(|rule| rule.text == record.column.rule) {
                    state.add(record);
                }
            }
            Ok(())
        };
        loaded.get_or_try_init(load).await.copied()
    }

    /// Finds the excluded columns in the catalog that a session sees, and records them durably.
    pub async fn refresh(&self, sql: &Sql) -> Result<Vec<Found>, Failure> {
        self.load().await?;
        let Known { numbered, named, .. } = self.known();

        let mut schemas = Vec::new();
        let mut tables = Vec::new();
        let mut columns = Vec::new();
        let mut rules = Vec::new();
        for Rule { text, pattern } in &*self.rules {
            let like = |name: &str| exactly(name).replace('*', "%");
            schemas.push(like(&pattern.schema));
            tables.push(like(&pattern.table));
            columns.push(like(&pattern.column));
            rules.push(text);
        }
        for (name, rule) in &named.rules {
            let matches =
                |rule: &Rule| rule.pattern.matches(&name.schema, &name.table, &name.column);
            if !self.rules.iter().any(matches) {
                schemas.push(exactly(&name.schema));
                tables.push(exactly(&name.table));
                columns.push(exactly(&name.column));
                rules.push(rule);
            }
        }
        let (relations, numbers): (Vec<u32>, Vec<i16>) = numbered.columns.keys().copied().unzip();
        let known_rules = Vec::from_iter(numbered.columns.values().map(|history| &history.rule));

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
                    &numbered.origin,
                ],
            )
            .await?;
        let mut found = Vec::new();
        for row in rows {
            self.set_origin(row.try_get("origin")?);
            if row.try_get::<_, Option<u32>>("relation")?.is_some() {
                let column = Column::from_row(&row)?;
                self.note(column.clone());
                found.push(Found { column, is_key: row.try_get("is_key")? });
            }
        }
        self.save().await?;
        Ok(found)
    }

    /// Forgets the numbers if they are those of another database.
    fn set_origin(&self, origin: &str) {
        let mut state = self.registry.state.lock();
        let numbered = state.by_server.entry(self.server.clone()).or_default();
        if numbered.origin != origin {
            *numbered = Arc::new(Numbered { origin: origin.to_owned(), ..Numbered::default() });
        }
    }

    /// Records a column of the database that [`Self::refresh`] has last read. It is durable after
    /// [`Self::save`].
    pub fn note(&self, column: Column) {
        let mut state = self.registry.state.lock();
        let origin = state.by_server.entry(self.server.clone()).or_default().origin.clone();
        let server = self.server.clone();
        let record = Record { server, shard_group: self.shard_group.clone(), origin, column };
        if state.add(&record) {
            state.unsaved.push(record);
        }
    }

    /// Makes all records durable.
    pub async fn save(&self) -> Result<(), Failure> {
        let Registry { replica, state, saving, .. } = &*self.registry;
        let _turn = saving.lock().await;
        // The records stay in the list until they are saved, in case this call is canceled.
        let records = state.lock().unsaved.clone();
        if let Some(replica) = replica
            && !records.is_empty()
        {
            store::save(replica, &records).await?;
        }
        state.lock().unsaved.drain(..records.len());
        Ok(())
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
