//! What the replica remembers about its objects, in `untorn.schema_ledger`. It is written in the
//! transaction that changes them.
//!
//! Comparing catalogs cannot tell an index that a source has dropped from one that the replica's
//! administrator has added. The ledger can: an object with an entry is *followed*, and is dropped
//! when the sources drop it. Any other is the replica's own. To *adopt* an object is to give it an
//! entry. The entry also has the object's identity at each source, which reveals a rename.

mod former_primary;

pub use former_primary::{History, adopt, never_arrived};

use crate::catalog::{Catalog, SourceCatalogs};
use crate::goal::Published;
use crate::merge::{SourceSchemas, variants};
use crate::object::{Aspect, Id, Kind, Object, Schema};
use crate::roles::PUBLIC;
use crate::scope::{ObjectScope, SchemaInputs};
use crate::tokens::pieces;
use crate::unit_id::UnitId;
use crate::weak_forms::Violation;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;
use std::sync::Arc;
pub use untorn_core::definition::PROVISIONAL_PREFIX;
use untorn_pg_client::{Failure, Sql, literal, own_schema};

/// The comment on a table or column that was created for rows, without the source's definition.
pub const PROVISIONAL_COMMENT: &str = "created by untorn until its definition arrives";

/// What is remembered about one followed object.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Entry {
    /// The object's origin (its identity, such as an OID) by the name of each source that had it.
    pub(crate) origins: BTreeMap<String, String>,
    /// For a type: its earlier names at the replica, which a source that lags may still use.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) former_names: BTreeSet<String>,
    /// `None` if the replica prints the definition as the source does.
    #[serde(skip_serializing_if = "Option::is_none")]
    spelling: Option<Spelling>,
    /// Why the last attempt to create, change or drop it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
    /// For a constraint: set if the replica's rows violate it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) violation: Option<Violation>,
    /// For a check: whether it has rejected arriving rows.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) rejects_rows: bool,
    /// For a constraint: whether it was dropped for the first copy, and has not been tried since.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_deferred: bool,
    /// For a column: whether it was the replica's own, and has not been copied since.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) has_own_values: bool,
}

impl Entry {
    /// Whether the entry is needed even if the replica lacks its object.
    pub(crate) fn explains_absence(&self) -> bool {
        self.failure.is_some() || self.violation.is_some() || self.rejects_rows || self.is_deferred
    }
}

/// Two texts of one definition. A server does not always print an expression as it was given.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Spelling {
    source: String,
    replica: String,
}

impl Spelling {
    /// Updates both texts after a rename has changed the replica's text to `replica`. Does nothing
    /// if anything other than names has changed.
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

/// The table has a row for each top-level object, with the entries of all that belong to it.
const LOAD: &str = "SELECT EXISTS (SELECT FROM untorn.schema_ledger) AS is_in_use, ARRAY(
        SELECT entries FROM untorn.schema_ledger
        WHERE digest = ANY (ARRAY(SELECT pg_catalog.sha256(pg_catalog.unnest($1::bytea[]))))
    ) AS entry_lists";
const LOAD_ALL: &str = "SELECT EXISTS (SELECT FROM untorn.schema_ledger) AS is_in_use,
    ARRAY(SELECT entries FROM untorn.schema_ledger) AS entry_lists";

const SAVE: &str = include_str!("ledger/save.sql");

/// Returns a statement that fails if one of the replica's own views uses this unquoted column. Run
/// it before renaming the column out of the way, because the view would keep showing the old column
/// instead of its successor.
pub(crate) fn forbid_own_views_sql(table: &str, column: &str) -> String {
    let block =
        format!(include_str!("own_views.sql"), table = literal(table), column = literal(column));
    format!("DO {}", literal(&block))
}

/// Returns those of the replica's tables whose OIDs no longer exist at the servers that had them.
pub async fn vanished_tables(
    sql: &mut Sql,
    sources: &SourceCatalogs,
    names: &BTreeSet<&str>,
) -> Result<BTreeSet<String>, Failure> {
    let is_gone = |(server, origin): (&String, &String)| {
        let known = sources.get(server).zip(origin.parse().ok());
        known.is_some_and(|(catalog, oid)| catalog.unit(UnitId::relation(oid)).is_none())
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
    /// The entries as they were loaded, so that only changes are saved. `None` if these entries
    /// replace all stored ones.
    stored: Option<BTreeMap<Id, Entry>>,
    /// Whether any object is followed, even one that was not loaded.
    is_in_use: bool,
}

/// What [`Ledger::adopt`] does with the origins that an entry has already.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Origins {
    /// Keeps the old origins, because they are still needed to recognize a rename.
    Keep,
    /// The replica has caught up, so the sources' current objects are the ones that it has.
    Replace,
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
    /// Loads the entries of the named top-level objects and their children, or all entries if
    /// `names` is `None`.
    pub(crate) async fn load(
        sql: &mut Sql,
        names: Option<&BTreeSet<&str>>,
    ) -> Result<Self, Failure> {
        // `untorn verify` also compares a replica at which no daemon has run.
        if !own_schema::has_table(sql, "schema_ledger").await? {
            return Ok(Self::default());
        }
        let rows = match names {
            Some(names) => {
                let names: Vec<&[u8]> = names.iter().map(|name| name.as_bytes()).collect();
                sql.query(LOAD, &[&names]).await?
            }
            None => sql.query(LOAD_ALL, &[]).await?,
        };

        let mut ledger = Self::default();
        let Some(row) = rows.first() else { return Ok(ledger) };
        let entry_lists: Vec<&str> = row.try_get("entry_lists")?;
        for json in entry_lists {
            let entries: Vec<(Id, Entry)> = serde_json::from_str(json).map_err(|error| {
                Failure::connection(format!(
                    "could not read untorn.schema_ledger: {error}; after an upgrade, start the new \
                     daemon first"
                ))
            })?;
            ledger.entries.extend(entries);
        }
        ledger.is_in_use = row.try_get("is_in_use")?;
        ledger.stored = Some(ledger.entries.clone());
        Ok(ledger)
    }

    /// Loads the entries for a migration. The objects of a schema that is no longer selected become
    /// the replica's own, and so are never dropped.
    pub(crate) async fn load_scope(
        sql: &mut Sql,
        sources: &SchemaInputs,
        scope: &ObjectScope,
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
        ledger.adopt(sources, replica, Origins::Replace);
        ledger.entries.retain(|id, _| replica.has(id));
        ledger
    }

    /// Writes the rows that have changed.
    pub(crate) async fn save(&self, sql: &mut Sql) -> Result<(), Failure> {
        if self.stored.is_none() {
            sql.text("DELETE FROM untorn.schema_ledger").await?;
        }

        let before = rows(self.stored.iter().flatten());
        let now = rows(&self.entries);
        let mut names = Vec::new();
        let mut texts = Vec::new();

        // A NULL text deletes the row.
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

    /// Returns a description of the replica in the sources' spelling. `created` are the objects
    /// that were just created, with the definitions that were used.
    pub(crate) fn respell(&mut self, mut schema: Schema, created: &[(&Id, &Object)]) -> Schema {
        // Record how the server prints the new objects.
        for &(id, wanted) in created {
            // These kinds have no expressions, so another text is a real difference. For example,
            // GRANT only warns if it has no effect.
            if matches!(
                id.kind,
                Kind::Privileges | Kind::DefaultPrivileges | Kind::Column | Kind::Type
            ) {
                continue;
            }
            let Some(entry) = self.entries.get_mut(id) else { continue };
            let Some(found) = schema.get(id) else { continue };
            let is_respelled =
                found.definition != wanted.definition && !found.is_invalid() && !found.is_locked();
            entry.spelling = is_respelled.then(|| Spelling {
                source: wanted.definition.clone(),
                replica: found.definition.clone(),
            });
        }

        // A spelling applies only while the replica's text is unchanged.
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

    /// Returns the sources' schemas without the objects whose names belong to the replica's own
    /// objects. While the ledger is empty there are no conflicts, because every object with a
    /// source's name is about to be adopted.
    pub(crate) fn without_conflicts(
        &self,
        sources: &SourceSchemas,
        replica: &Schema,
        published: &Published,
    ) -> SourceSchemas {
        let is_provisional =
            |id: &Id| replica.children(&id.name).any(|(_, child)| child.is_provisional_mark());
        let conflicts = |(id, object): &(&Id, &Object)| {
            let is_replicas_own = self.is_in_use && replica.has(id) && !self.has(id);
            if !is_replicas_own {
                return false;
            }
            match id.kind {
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

    /// Adds the objects that a source has, and the provisional ones.
    pub(crate) fn adopt(&mut self, sources: &SourceSchemas, replica: &Schema, origins: Origins) {
        self.adopt_provisional(sources, replica);
        self.adopt_inherited_columns(replica);
        let variants = variants(sources);
        self.adopt_own_columns(variants.keys().copied(), replica);
        for (id, variants) in variants {
            let entry = self.entries.entry(id.clone()).or_default();
            if origins == Origins::Replace || entry.origins.is_empty() {
                entry.origins = variants
                    .iter()
                    .map(|(server, object)| ((*server).to_owned(), object.origin.clone()))
                    .collect();
            }
        }
        self.adopt_inherited_columns(replica);
    }

    /// Adds the replica's own columns whose names a source has given to new ones. Their values, and
    /// what would give them more, are not the source's.
    fn adopt_own_columns<'a>(&mut self, ids: impl Iterator<Item = &'a Id>, replica: &Schema) {
        for id in ids.filter(|id| id.kind == Kind::Column && replica.has(id)) {
            let Id { parent, name, .. } = id;
            let was_generated = self.has(&Id::new(parent, Kind::Generated, name));
            if self.has(id) || was_generated || !self.has(&Id::table(parent)) {
                continue;
            }
            self.entries.entry(id.clone()).or_default().has_own_values = true;
            self.add(&Id::not_null(parent, name));
            self.add(&Id::default_of(parent, name));
            self.add(&Id::identity_of(parent, name));
        }
    }

    /// A partition keeps its inherited columns when it is detached.
    fn adopt_inherited_columns(&mut self, replica: &Schema) {
        for id in replica.ids().filter(|id| id.kind == Kind::Column) {
            let is_inherited =
                replica.ancestors(&id.parent).any(|ancestor| self.has(&id.under(ancestor)));
            if is_inherited {
                self.add(id);
            }
        }
    }

    /// Adds what untorn has created for rows, which is marked by its name or by a comment.
    fn adopt_provisional(&mut self, sources: &SourceSchemas, replica: &Schema) {
        let mut provisional = BTreeSet::new();
        for (id, object) in replica.iter() {
            if id.name.contains(PROVISIONAL_PREFIX) {
                provisional.insert(id.clone());
                continue;
            }
            if !object.is_provisional_mark() {
                continue;
            }

            let table = &id.parent;
            // The comment marks either one column or a whole table.
            if id.aspect != Aspect::Comment {
                provisional.insert(id.clone());
                provisional.insert(Id::new(table, Kind::Column, &id.name));
                provisional.insert(Id::default_of(table, &id.name));
            } else {
                // Privileges are adopted only once, so that the administrator's later grants stay.
                if !self.has(id) {
                    self.adopt_privileges(sources, replica, table);
                }
                provisional.insert(Id::table(table));
                for (child, _) in replica.children(table) {
                    if child.kind != Kind::Privileges {
                        provisional.insert(child.clone());
                    }
                }
            }
        }

        // The children of a table got a provisional column's default together with it.
        for id in replica.ids().filter(|id| id.kind == Kind::Default) {
            let is_inherited = replica
                .ancestors(&id.parent)
                .any(|ancestor| provisional.contains(&id.under(ancestor)));
            if is_inherited {
                self.add(id);
            }
        }

        for id in &provisional {
            self.add(id);
        }
    }

    /// Whether an object has an entry.
    pub(crate) fn has(&self, id: &Id) -> bool {
        self.entries.contains_key(id)
    }

    /// Returns the recorded violation of a constraint that has this definition.
    pub(crate) fn violation(&self, id: &Id, constraint: &Object) -> Option<&Violation> {
        self.entries.get(id)?.violation.as_ref().filter(|found| found.concerns(constraint))
    }

    /// Gives an object an empty entry, unless it has one.
    pub(crate) fn add(&mut self, id: &Id) {
        self.entries.entry(id.clone()).or_default();
    }

    /// Like [`Self::adopt`], for only the objects that the replica has.
    pub(crate) fn adopt_existing(&mut self, sources: &SourceSchemas, replica: &Schema) {
        let known: BTreeSet<Id> = self.entries.keys().cloned().collect();
        self.adopt(sources, replica, Origins::Keep);
        self.entries.retain(|id, _| replica.has(id) || known.contains(id));
    }

    /// Adds what the replica's default privileges have granted on the objects that are new since
    /// `before`, so that it is revoked unless the sources grant it too.
    pub(crate) fn adopt_defaults(
        &mut self,
        sources: &SourceSchemas,
        before: &Schema,
        replica: &Schema,
    ) {
        for (id, object) in replica.children("") {
            // An object with another origin has been dropped and created again.
            if before.get(id).is_none_or(|known| known.origin != object.origin) && self.has(id) {
                self.adopt_privileges(sources, replica, &id.name);
            }
        }
    }

    /// Adds the defaults and indexes that a followed table has inherited from followed objects
    /// since `before`. They would otherwise count as the replica's own, and never be dropped.
    pub(crate) fn adopt_inherited(&mut self, before: &Schema, replica: &Schema) {
        let is_new = |id: &Id| {
            matches!(id.kind, Kind::Default | Kind::Key | Kind::UniqueIndex | Kind::Index)
                && !before.has(id)
        };
        for (id, object) in replica.iter().filter(|(id, _)| is_new(id)) {
            let is_original = |(other, known): (&Id, &Object)| {
                let is_same = if id.kind == Kind::Default {
                    other.aspect == id.aspect && other.name == id.name
                } else {
                    known.is_like(object)
                };
                is_same && self.has(other)
            };
            let ancestors = replica.ancestors(&id.parent);
            let mut inherited = ancestors.flat_map(|ancestor| replica.of_kind(ancestor, id.kind));
            if self.has(&Id::table(&id.parent)) && inherited.any(is_original) {
                self.add(id);
            }
        }
    }

    /// Adds the privileges on an object, except those granted to roles that no source has.
    pub(crate) fn adopt_privileges(
        &mut self,
        sources: &SourceSchemas,
        replica: &Schema,
        name: &str,
    ) {
        for (id, _) in replica.of_kind(name, Kind::Privileges) {
            let role = Id::new("", Kind::Role, id.grantee());
            if role.name == PUBLIC || sources.values().any(|schema| schema.has(&role)) {
                self.add(id);
            }
        }
    }

    /// Returns the wanted columns that the replica had, and that somebody else has dropped.
    pub(crate) fn lost_columns(&self, replica: &Schema, wanted: &Schema) -> BTreeSet<Id> {
        let columns = self.entries.iter().filter(|(id, _)| id.kind == Kind::Column);
        let had = columns.filter(|(_, entry)| entry.failure.is_none()).map(|(id, _)| id);
        had.filter(|id| !replica.has(id) && wanted.has(id)).cloned().collect()
    }

    /// Whether an object is followed, and so may be dropped. An object that came only from servers
    /// which are no longer sources is kept, like their rows.
    pub(crate) fn follows(&self, id: &Id, sources: &SourceSchemas) -> bool {
        id.kind.is_followed()
            && self.entries.get(id).is_some_and(|Entry { origins, .. }| {
                origins.is_empty() || origins.keys().any(|server| sources.contains_key(server))
            })
    }

    /// Whether every source from which an object came has since dropped, renamed or replaced it.
    pub(crate) fn is_superseded(&self, id: &Id, sources: &SourceSchemas) -> bool {
        let is_gone = |(server, origin): (&String, &String)| {
            sources
                .get(server)
                .is_some_and(|schema| schema.get(id).is_none_or(|now| now.origin != *origin))
        };
        self.entries.get(id).is_some_and(|entry| entry.origins.iter().all(is_gone))
    }

    /// Moves the entries of objects whose own or parent's name has changed.
    pub(crate) fn note_renames(&mut self, before: &Schema, after: &Schema) {
        // An object keeps its origin at the replica when it is renamed.
        let mut now = BTreeMap::new();
        for (id, object) in after.iter() {
            now.insert(after.identity(id, object), id);
        }
        // One object may have got the name of another, so none is inserted before all are removed.
        let mut moved = Vec::new();
        for (old, object) in before.iter() {
            let is_unchanged =
                |found: &Object| found.origin == object.origin && found.is_like(object);
            if after.get(old).is_some_and(is_unchanged) {
                continue;
            }
            let Some(mut entry) = self.entries.remove(old) else { continue };
            let Some(&new) = now.get(&before.identity(old, object)) else { continue };
            if let Some(spelling) = &mut entry.spelling
                && let Some(renamed) = after.get(new)
            {
                spelling.follow_renames(&renamed.definition);
            }
            if old.kind == Kind::Type && old.name != new.name {
                entry.former_names.insert(old.name.clone());
            }
            moved.push((new.clone(), entry));
        }
        self.entries.extend(moved);
    }
}
