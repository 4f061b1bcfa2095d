//! What the replica remembers about its objects, in `untorn.schema_ledger`. It is written in the
//! transaction that changes them.

use crate::describe::describe;
use crate::goal::Published;
use crate::merge::{SourceSchemas, variants};
use crate::object::{INVALID, Id, Kind, Object, Schema};
use crate::tokens::pieces;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql};

/// The comment on a table or column that was created for rows, without the source's definition.
pub const PROVISIONAL_COMMENT: &str = "created by untorn until its definition arrives";
/// Begins the name of a key or type that exists only until the source's definition arrives.
pub const PROVISIONAL_PREFIX: &str = "untorn_provisional_";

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

/// Has an entry for each object that is followed.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Ledger(pub(crate) BTreeMap<Id, Entry>);

impl Ledger {
    pub(crate) async fn load(sql: &mut Sql) -> Result<Self, Failure> {
        if sql.text("SELECT pg_catalog.to_regclass('untorn.schema_ledger')").await?.is_none() {
            return Ok(Self::default());
        }
        let json = sql.text("SELECT entries FROM untorn.schema_ledger").await?;
        let entries: Vec<_> =
            serde_json::from_str(json.as_deref().unwrap_or("[]")).map_err(Failure::connection)?;
        Ok(Self(entries.into_iter().collect()))
    }

    pub(crate) async fn save(&self, sql: &mut Sql) -> Result<(), Failure> {
        let json = serde_json::to_string(&Vec::from_iter(&self.0)).map_err(Failure::connection)?;
        sql.text("CREATE TABLE IF NOT EXISTS untorn.schema_ledger (one boolean PRIMARY KEY, entries text NOT NULL)").await?;
        let upsert = "INSERT INTO untorn.schema_ledger VALUES (true, $1) ON CONFLICT (one) DO UPDATE SET entries = $1";
        sql.query(upsert, &[&json]).await.map(drop)
    }

    /// Describes the replica in the sources' spelling. `created` are the objects that were just
    /// created, with the definitions that were used.
    pub(crate) async fn describe(
        &mut self,
        sql: &mut Sql,
        created: &[(&Id, &Object)],
    ) -> Result<Schema, Failure> {
        let mut schema = describe(sql).await?;
        // GRANT only warns if it has no effect.
        let has_expressions =
            |id: &Id| !matches!(id.kind, Kind::Privileges | Kind::Column | Kind::Type);
        for &(id, Object { definition, .. }) in created.iter().filter(|(id, _)| has_expressions(id))
        {
            if let Some((entry, found)) = self.0.get_mut(id).zip(schema.0.get(id)) {
                entry.spelling =
                    (![definition, INVALID].contains(&&*found.definition)).then(|| Spelling {
                        source: definition.clone(),
                        replica: found.definition.clone(),
                    });
            }
        }
        for (id, entry) in &self.0 {
            if let Some(Spelling { source, replica }) = &entry.spelling
                && let Some(found) =
                    schema.0.get_mut(id).filter(|found| found.definition == *replica)
            {
                found.definition.clone_from(source);
            }
        }
        Ok(schema)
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
            !self.0.is_empty()
                && !self.0.contains_key(id)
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
            let origins = &mut self.0.entry(id.clone()).or_default().origins;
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
                    Some(column) => {
                        provisional.extend([id.clone(), Id::new(&id.parent, Kind::Column, column)])
                    }
                    None => {
                        // Privileges are the replica's own defaults.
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
        for id in provisional {
            self.0.entry(id).or_default();
        }
        // A partition keeps its inherited columns when it is detached.
        for id in replica.0.keys().filter(|id| id.kind == Kind::Column) {
            if replica.lineage(&id.parent)[1..]
                .iter()
                .any(|ancestor| self.0.contains_key(&Id::new(ancestor, id.kind, &id.name)))
            {
                self.0.entry(id.clone()).or_default();
            }
        }
    }

    /// Whether an object may be dropped. One that only a removed server had is kept, like its rows.
    pub(crate) fn follows(&self, id: &Id, sources: &SourceSchemas) -> bool {
        id.kind != Kind::Other
            && self.0.get(id).is_some_and(|Entry { origins, .. }| {
                origins.is_empty() || origins.keys().any(|server| sources.contains_key(server))
            })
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
            if let Some((&new, mut entry)) = new.zip(self.0.remove(old)) {
                if let Some((spelling, renamed)) = entry.spelling.as_mut().zip(after.0.get(new)) {
                    spelling.follow_renames(&renamed.definition);
                }
                moved.push((new.clone(), entry));
            }
        }
        self.0.extend(moved);
    }
}
