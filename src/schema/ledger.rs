//! What the replica remembers about its objects, in `untorn.schema_ledger`. It is written in the
//! transaction that changes them.

use crate::catalog::{Catalog, SourceCatalogs};
use crate::describe::Describer;
use crate::goal::Published;
use crate::merge::{SourceSchemas, variants};
use crate::object::{INVALID, Id, Kind, Object, Schema};
use crate::roles::PUBLIC;
use crate::scope::{Scope, Sources};
use crate::tokens::pieces;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
pub use untorn_core::definition::PROVISIONAL_PREFIX;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, literal};

/// The comment on a table or column that was created for rows, without the source's definition.
pub const PROVISIONAL_COMMENT: &str = "created by untorn until its definition arrives";

#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Entry {
    /// The object's origin at each server that had it.
    pub(crate) origins: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    spelling: Option<Spelling>,
    /// Why the last attempt to create, change or drop it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

/// Two texts of one definition. A server does not always print an expression as it was given.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Spelling {
    source: String,
    replica: String,
}

impl Spelling {
    /// Makes the same replacements in the source's text that lead to the replica's new one.
    fn follow_renames(&mut self, replica: &str) {
        let pairs = || pieces(&self.replica).zip(pieces(replica)).filter(|(old, new)| old != new);
        let are_names = pairs().all(|(old, new)| old.starts_with('"') && new.starts_with('"'));
        if replica == self.source || !are_names {
            return;
        }
        let renamed: BTreeMap<&str, &str> = pairs().collect();
        let source = pieces(&self.source).map(|token| renamed.get(token).copied().unwrap_or(token));
        *self = Self { source: source.collect(), replica: replica.to_owned() };
    }
}

/// Has a row for each object that belongs to no other, with the entries of all that belong to it. The
/// key is a digest of its name, because a function's name may be too long for an index.
const CREATE: &str = "DROP TABLE IF EXISTS untorn.schema_ledger;
    CREATE TABLE untorn.schema_ledger (digest bytea PRIMARY KEY, entries text NOT NULL)";

/// Has no row if the table is missing. In version 0.2.0, it has no digests, and only one row.
const HAS_DIGESTS: &str = "SELECT attname = 'digest' FROM pg_catalog.pg_attribute
    WHERE attrelid = pg_catalog.to_regclass('untorn.schema_ledger') AND attnum = 1";

const LOAD: &str = "SELECT EXISTS (SELECT FROM untorn.schema_ledger), ARRAY(
    SELECT entries FROM untorn.schema_ledger
    WHERE digest = ANY (ARRAY(SELECT pg_catalog.sha256(pg_catalog.unnest($1::bytea[])))))";
const LOAD_ALL: &str = "SELECT EXISTS (SELECT FROM untorn.schema_ledger), ARRAY(
    SELECT entries FROM untorn.schema_ledger)";

const SAVE: &str = "
    WITH changed (digest, entries) AS (
        SELECT pg_catalog.sha256(name), entries
        FROM ROWS FROM (pg_catalog.unnest($1::bytea[]), pg_catalog.unnest($2::text[])) AS c (name, entries)),
    removed AS (
        DELETE FROM untorn.schema_ledger WHERE digest = ANY (ARRAY(SELECT digest FROM changed WHERE entries IS NULL)))
    INSERT INTO untorn.schema_ledger SELECT * FROM changed WHERE entries IS NOT NULL
    ON CONFLICT (digest) DO UPDATE SET entries = excluded.entries";

/// Returns a statement that fails if one of the replica's own views uses this quoted table, or this column of
/// it. If that were set aside, the view would stay with it instead of showing its successor.
#[must_use]
pub fn forbid_own_views_sql(table: &str, column: Option<&str>) -> String {
    let block = format!(
        include_str!("own_views.sql"),
        table = literal(table),
        column = column.map_or_else(|| "NULL".to_owned(), literal)
    );
    format!("DO {}", literal(&block))
}

/// How a former primary's schema is related to the new primary's.
#[derive(Clone, Copy, PartialEq)]
pub enum History {
    /// Every migration had arrived.
    Same,
    /// Its last migrations may be lost.
    Diverged,
}

/// Records that a former primary's objects came from those of the same names at the sources, in the open
/// transaction. `successor` is a session at its former replica, whose ledger has the opposite view.
pub async fn adopt(
    sql: &mut Sql,
    sources: &SourceCatalogs,
    successor: &mut Sql,
    history: History,
) -> Result<(), Failure> {
    let replica = Describer::of_replica().describe(sql).await?.schema();
    let sources =
        sources.iter().map(|(name, catalog)| (name.clone(), Arc::new(catalog.schema()))).collect();
    let mut ledger = Ledger::of_existing(&sources, &replica);
    let opposite = Ledger::load(successor, None).await?;
    for id in replica.0.keys() {
        match opposite.entries.get(id) {
            // The successor never had it, so its absence there is no migration.
            Some(Entry { failure: Some(_), .. }) => {}
            Some(Entry { spelling, .. }) => {
                let entry = ledger.entries.entry(id.clone()).or_default();
                entry.spelling = spelling.clone().map(|spelling| Spelling {
                    source: spelling.replica,
                    replica: spelling.source,
                });
            }
            // A lost column or constraint could reject the successor's rows.
            None if history == History::Diverged
                && (id.kind == Kind::Column || id.kind.examines_rows())
                && ledger.entries.contains_key(&Id::table(&id.parent)) =>
            {
                ledger.entries.entry(id.clone()).or_default();
            }
            None => {}
        }
    }
    ledger.save(sql).await
}

/// Returns the quoted names of a former primary's tables whose creation never reached its successor. The session
/// must be one at the successor.
pub async fn never_arrived(
    sql: &mut Sql,
    former: &crate::Catalog,
    successor: &crate::Catalog,
    schemas: &crate::Selection,
) -> Result<Vec<String>, Failure> {
    let followed = Ledger::load(sql, None).await?.entries;
    let successor = successor.schema();
    let is_lost = |id: &&Id| {
        id.kind == Kind::Table
            && schemas.covers(id)
            && !followed.contains_key(id)
            && !successor.has(id)
    };
    Ok(former.objects().map(|(id, _)| id).filter(is_lost).map(|id| id.name.clone()).collect())
}

/// Returns those of the replica's tables whose OIDs no longer exist at the servers that had them.
pub async fn vanished_tables(
    sql: &mut Sql,
    sources: &SourceCatalogs,
    names: &BTreeSet<&str>,
) -> Result<BTreeSet<String>, Failure> {
    let is_gone = |(server, origin): (&String, &String)| {
        let known = sources.get(server).zip(origin.parse().ok());
        known.is_some_and(|(catalog, oid)| catalog.unit(oid).is_none())
    };
    let mut entries = Ledger::load(sql, Some(names)).await?.entries;
    entries.retain(|id, Entry { origins, .. }| {
        id.kind == Kind::Table && !origins.is_empty() && origins.iter().all(is_gone)
    });
    Ok(entries.into_keys().map(|id| id.name).collect())
}

/// The entries of some or all of the objects that are followed.
#[derive(Clone, Default)]
pub(crate) struct Ledger {
    pub(crate) entries: BTreeMap<Id, Entry>,
    /// What the table has for the same objects, or `None` if it has to be created.
    stored: Option<BTreeMap<Id, Entry>>,
    /// Whether any object is followed, even one that was not loaded.
    is_in_use: bool,
    /// The other entries, if the table must be created again with them.
    unloaded: BTreeMap<Id, Entry>,
}

/// Groups entries by the rows that store them.
fn rows<'a>(
    entries: impl IntoIterator<Item = (&'a Id, &'a Entry)>,
) -> BTreeMap<&'a str, Vec<(&'a Id, &'a Entry)>> {
    let mut rows: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, entry) in entries {
        rows.entry(id.top_name()).or_default().push((id, entry));
    }
    rows
}

impl Ledger {
    /// Loads the entries of the objects with these names and of what belongs to them, or all.
    pub(crate) async fn load(
        sql: &mut Sql,
        names: Option<&BTreeSet<&str>>,
    ) -> Result<Self, Failure> {
        let Some(has_digests) = sql.text(HAS_DIGESTS).await?.map(|found| found == "t") else {
            return Ok(Self::default());
        };
        let rows = match names {
            Some(names) if has_digests => {
                let names: Vec<&[u8]> = names.iter().map(|name| name.as_bytes()).collect();
                sql.query(LOAD, &[&names]).await?
            }
            _ => sql.query(LOAD_ALL, &[]).await?,
        };
        let mut ledger = Self::default();
        let Some(row) = rows.first() else { return Ok(ledger) };
        for json in row.try_get::<_, Vec<&str>>(1)? {
            let entries: Vec<(Id, Entry)> =
                serde_json::from_str(json).map_err(Failure::connection)?;
            for (id, entry) in entries {
                match names.is_none_or(|names| names.contains(id.top_name())) {
                    true => ledger.entries.insert(id, entry),
                    false => ledger.unloaded.insert(id, entry),
                };
            }
        }
        if has_digests {
            ledger.is_in_use = row.try_get(0)?;
            ledger.stored = Some(ledger.entries.clone());
        } else {
            ledger.is_in_use = !(ledger.entries.is_empty() && ledger.unloaded.is_empty());
        }
        Ok(ledger)
    }

    /// Loads the entries for a migration. The objects of a schema that is no longer selected become the
    /// replica's own, and so are never dropped.
    pub(crate) async fn load_scope(
        sql: &mut Sql,
        (sources, scope): (&Sources, &Scope),
        replica: &Catalog,
    ) -> Result<Self, Failure> {
        let mut ledger = Self::load(sql, scope.ledger_names(sources, replica).as_ref()).await?;
        if !sources.selection.is_complete() {
            ledger.entries.retain(|id, _| sources.selection.covers(id));
        }
        Ok(ledger)
    }

    /// Returns a ledger in which those of the replica's objects are followed that a source has too.
    pub(crate) fn of_existing(sources: &SourceSchemas, replica: &Schema) -> Self {
        let mut ledger = Self::default();
        ledger.adopt(sources, replica, true);
        ledger.entries.retain(|id, _| replica.has(id));
        ledger
    }

    /// Writes the rows that have changed.
    pub(crate) async fn save(&self, sql: &mut Sql) -> Result<(), Failure> {
        if self.stored.is_none() {
            sql.text(&briefly(CREATE)).await?;
        }
        let before = rows(self.stored.iter().flatten());
        let now = rows(self.unloaded.iter().chain(&self.entries));
        let mut names = Vec::new();
        let mut texts = Vec::new();
        for name in before.keys().filter(|name| !now.contains_key(*name)) {
            names.push(name.as_bytes());
            texts.push(None);
        }
        for (name, entries) in now.iter().filter(|(name, row)| before.get(*name) != Some(row)) {
            names.push(name.as_bytes());
            texts.push(Some(serde_json::to_string(entries).map_err(Failure::connection)?));
        }
        if !names.is_empty() {
            sql.query(SAVE, &[&names, &texts]).await?;
        }
        Ok(())
    }

    /// Returns a description of the replica in the sources' spelling. `created` are the objects that
    /// were just created, with the definitions that were used.
    pub(crate) fn respell(&mut self, mut schema: Schema, created: &[(&Id, &Object)]) -> Schema {
        // GRANT only warns if it has no effect.
        let has_expressions = |id: &Id| {
            !matches!(
                id.kind,
                Kind::Privileges | Kind::DefaultPrivileges | Kind::Column | Kind::Type
            )
        };
        for &(id, Object { definition, .. }) in created.iter().filter(|(id, _)| has_expressions(id))
        {
            if let Some((entry, found)) = self.entries.get_mut(id).zip(schema.0.get(id)) {
                entry.spelling =
                    (![definition, INVALID].contains(&&*found.definition)).then(|| Spelling {
                        source: definition.clone(),
                        replica: found.definition.clone(),
                    });
            }
        }
        for (id, entry) in &self.entries {
            if let Some(Spelling { source, replica }) = &entry.spelling
                && let Some(found) =
                    schema.0.get_mut(id).filter(|found| found.definition == *replica)
            {
                found.definition.clone_from(source);
            }
        }
        schema
    }

    /// Returns the sources' schemas without the objects whose names the replica uses for its own.
    /// At first, whatever has a source's name counts as that source's.
    pub(crate) fn without_conflicts(
        &self,
        sources: &SourceSchemas,
        replica: &Schema,
        published: &Published,
    ) -> SourceSchemas {
        let is_provisional = |id: &Id| {
            replica.children(&id.name).any(|(_, child)| child.has_part(PROVISIONAL_COMMENT))
        };
        let conflicts = |(id, object): &(&Id, &Object)| {
            self.is_in_use
                && !self.entries.contains_key(id)
                && replica.has(id)
                && match id.kind {
                    Kind::Table => {
                        !(published.contains_key(&id.name)
                            || replica.is_partitioned(&id.name)
                            || is_provisional(id))
                    }
                    Kind::Function | Kind::View | Kind::MaterializedView => {
                        !replica.has_like(id, object)
                    }
                    _ => false,
                }
        };
        let mut sources = sources.clone();
        for schema in sources.values_mut() {
            let names: BTreeSet<_> =
                schema.children("").filter(conflicts).map(|(id, _)| id.name.clone()).collect();
            if !names.is_empty() {
                Arc::make_mut(schema).0.retain(|id, _| !names.contains(id.top_name()));
            }
        }
        sources
    }

    /// Adds the objects that a source has, and the provisional ones. Known origins are replaced
    /// only if `is_caught_up`, because they are needed to recognize a rename.
    pub(crate) fn adopt(&mut self, sources: &SourceSchemas, replica: &Schema, is_caught_up: bool) {
        for (id, variants) in variants(sources) {
            let origins = &mut self.entries.entry(id.clone()).or_default().origins;
            if is_caught_up || origins.is_empty() {
                *origins = variants
                    .iter()
                    .map(|(server, object)| ((*server).to_owned(), object.origin.clone()))
                    .collect();
            }
        }
        let mut provisional = BTreeSet::new();
        for (id, object) in &replica.0 {
            if id.name.contains(PROVISIONAL_PREFIX) {
                provisional.insert(id.clone());
            } else if id.kind == Kind::Property && object.has_part(PROVISIONAL_COMMENT) {
                match id.name.strip_prefix("COMMENT on ") {
                    Some(column) => provisional.extend([
                        id.clone(),
                        Id::new(&id.parent, Kind::Column, column),
                        Id::new(&id.parent, Kind::Default, &format!("DEFAULT of {column}")),
                    ]),
                    None => {
                        if !self.entries.contains_key(id) {
                            self.adopt_privileges(sources, replica, &id.parent);
                        }
                        let children = replica.children(&id.parent).map(|(child, _)| child.clone());
                        provisional.extend(
                            children
                                .filter(|child| child.kind != Kind::Privileges)
                                .chain([Id::table(&id.parent)]),
                        );
                    }
                }
            }
        }
        // The children of a table got a provisional column's default together with it.
        let is_inherited = |id: &&Id| {
            let mut ancestors = replica.lineage(&id.parent).into_iter().skip(1);
            ancestors.any(|ancestor| provisional.contains(&Id::new(ancestor, id.kind, &id.name)))
        };
        let defaults = replica.0.keys().filter(|id| id.kind == Kind::Default);
        for id in defaults.filter(is_inherited).chain(&provisional) {
            self.entries.entry(id.clone()).or_default();
        }
        // A partition keeps its inherited columns when it is detached.
        for id in replica.0.keys().filter(|id| id.kind == Kind::Column) {
            if replica.lineage(&id.parent)[1..]
                .iter()
                .any(|ancestor| self.entries.contains_key(&Id::new(ancestor, id.kind, &id.name)))
            {
                self.entries.entry(id.clone()).or_default();
            }
        }
    }

    /// Like [`Self::adopt`], for only the objects that the replica has.
    pub(crate) fn adopt_existing(&mut self, sources: &SourceSchemas, replica: &Schema) {
        let known: BTreeSet<Id> = self.entries.keys().cloned().collect();
        self.adopt(sources, replica, false);
        self.entries.retain(|id, _| replica.has(id) || known.contains(id));
    }

    /// Adds what the replica's default privileges have granted on the objects that are new since `before`,
    /// so that it is revoked unless the sources grant it too.
    pub(crate) fn adopt_defaults(
        &mut self,
        sources: &SourceSchemas,
        before: &Schema,
        replica: &Schema,
    ) {
        for (id, object) in replica.children("") {
            if before.0.get(id).is_none_or(|known| known.origin != object.origin)
                && self.entries.contains_key(id)
            {
                self.adopt_privileges(sources, replica, &id.name);
            }
        }
    }

    /// Adds the defaults and indexes that the server has passed on from a followed one to a followed table
    /// since `before`. They would otherwise count as the replica's own, and outlive the source's.
    pub(crate) fn adopt_inherited(&mut self, before: &Schema, replica: &Schema) {
        let is_new = |id: &Id| {
            matches!(id.kind, Kind::Default | Kind::Key | Kind::UniqueIndex | Kind::Index)
                && !before.has(id)
        };
        for (id, object) in replica.0.iter().filter(|(id, _)| is_new(id)) {
            let is_original = |(other, known): (&Id, &Object)| {
                let is_same = if id.kind == Kind::Default {
                    other.name == id.name
                } else {
                    known.is_like(object)
                };
                is_same && self.entries.contains_key(other)
            };
            let ancestors = replica.lineage(&id.parent).into_iter().skip(1);
            let mut inherited = ancestors.flat_map(|ancestor| replica.of_kind(ancestor, id.kind));
            if self.entries.contains_key(&Id::table(&id.parent)) && inherited.any(is_original) {
                self.entries.entry(id.clone()).or_default();
            }
        }
    }

    /// The sources say nothing about the roles that only the replica has.
    pub(crate) fn adopt_privileges(
        &mut self,
        sources: &SourceSchemas,
        replica: &Schema,
        name: &str,
    ) {
        for (id, _) in replica.of_kind(name, Kind::Privileges) {
            let role = Id::new("", Kind::Role, id.grantee());
            if role.name == PUBLIC || sources.values().any(|schema| schema.has(&role)) {
                self.entries.entry(id.clone()).or_default();
            }
        }
    }

    /// Returns the wanted columns that the replica had, and that somebody else has dropped.
    pub(crate) fn lost_columns(&self, replica: &Schema, wanted: &Schema) -> BTreeSet<Id> {
        let columns = self.entries.iter().filter(|(id, _)| id.kind == Kind::Column);
        let had = columns.filter(|(_, entry)| entry.failure.is_none()).map(|(id, _)| id);
        had.filter(|id| !replica.has(id) && wanted.has(id)).cloned().collect()
    }

    /// Whether an object may be dropped. One that only a removed server had is kept, like its rows.
    pub(crate) fn follows(&self, id: &Id, sources: &SourceSchemas) -> bool {
        id.kind.is_followed()
            && self.entries.get(id).is_some_and(|Entry { origins, .. }| {
                origins.is_empty() || origins.keys().any(|server| sources.contains_key(server))
            })
    }

    /// Whether none of the sources' objects that a replica's object came from has its name any more.
    pub(crate) fn is_superseded(&self, id: &Id, sources: &SourceSchemas) -> bool {
        let is_gone = |(server, origin): (&String, &String)| {
            sources
                .get(server)
                .is_some_and(|schema| schema.0.get(id).is_none_or(|now| now.origin != *origin))
        };
        self.entries.get(id).is_some_and(|entry| entry.origins.iter().all(is_gone))
    }

    /// Moves the entries of objects whose own or parent's name has changed.
    pub(crate) fn note_renames(&mut self, before: &Schema, after: &Schema) {
        let now: BTreeMap<_, _> =
            after.0.iter().map(|(id, object)| ((id.kind, &object.origin), id)).collect();
        // One object may have got the name of another, so none is inserted before all are removed.
        let mut moved = Vec::new();
        for (old, object) in &before.0 {
            let is_unchanged =
                |found: &Object| found.origin == object.origin && found.is_like(object);
            if after.0.get(old).is_some_and(is_unchanged) {
                continue;
            }
            let new = now.get(&(old.kind, &object.origin));
            if let Some((&new, mut entry)) = new.zip(self.entries.remove(old)) {
                if let Some((spelling, renamed)) = entry.spelling.as_mut().zip(after.0.get(new)) {
                    spelling.follow_renames(&renamed.definition);
                }
                moved.push((new.clone(), entry));
            }
        }
        self.entries.extend(moved);
    }
}
