//! Keeps a view from reading the wrong column while only some sources have replaced one.
//!
//! A view refers to its columns by number, so it keeps reading a column that is renamed. After
//! shard A has swapped the names `x` and `y`, its view says `SELECT y AS x`, and shard B's still
//! says `SELECT x`. The replica's table has each row's values under its own source's names, so no
//! definition is right for the rows of both.
//!
//! Until the shards agree, such a view is [`crate::suspended`]. A materialized view, a generated
//! column or a function is absent. Policies that differ already close their table
//! (rule "fail closed").

use crate::catalog::{Catalog, SourceCatalogs};
use crate::merge::{SourceSchemas, Variants};
use crate::object::{Id, Kind, Object, Schema};
use crate::suspended::{is_suspended, suspended};
use crate::tokens::{pieces, tokens};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// What a suspended view's readers are told.
pub(crate) const SUSPENDED: &str =
    "the sources read different columns in it; run the same migration on all of them";

/// Whether a view is suspended because the sources read different columns in it.
pub(crate) fn has_suspended(object: &Object) -> bool {
    object.definition.contains(SUSPENDED)
}

/// Whether an object of this kind computes values from columns, and follows their renames.
pub(crate) fn reads_columns(kind: Kind) -> bool {
    matches!(kind, Kind::View | Kind::MaterializedView | Kind::Generated | Kind::Function)
}

/// One server's definition of an object.
#[derive(Clone, Copy)]
pub(crate) struct Version<'a> {
    pub(crate) id: &'a Id,
    pub(crate) object: &'a Object,
    pub(crate) schema: &'a Schema,
}

impl<'a> Version<'a> {
    /// Returns the columns that it may use. It compares only names, and so may return too many.
    fn columns(self) -> Vec<(&'a Id, &'a Object)> {
        let definition = self.object.definition.as_str();
        let names = BTreeSet::from_iter(pieces(definition));
        let tables = BTreeSet::from_iter(tokens(definition).chain([self.id.parent.as_str()]));
        let columns = tables.into_iter().flat_map(|table| self.schema.columns(table));
        columns.filter(|(column, _)| names.contains(column.name.as_str())).collect()
    }

    /// Returns its references to columns in order, each with its alias.
    fn references(self) -> Vec<(&'a str, Option<&'a str>)> {
        let names = BTreeSet::from_iter(self.columns().into_iter().map(|(id, _)| id.name.as_str()));
        let words = tokens(&self.object.definition).filter(|token| !token.trim().is_empty());
        let mut words = words.peekable();
        let mut references = Vec::new();
        while let Some(word) = words.next() {
            if let Some(name) = pieces(word).last().filter(|name| names.contains(name)) {
                references.push((name, words.next_if_eq(&"AS").and_then(|_| words.next())));
            }
        }
        references
    }

    /// Whether one of the two uses another column in some place, and not merely more columns.
    pub(crate) fn substitutes_column(self, other: Self) -> bool {
        let is_within = |part: Self, whole: Self| {
            let mut rest = whole.references().into_iter();
            part.references().into_iter().all(|reference| rest.any(|next| next == reference))
        };
        !is_within(self, other) && !is_within(other, self)
    }

    /// Whether it uses a column that the other server's table lacks.
    fn is_unanswerable_at(self, other: Self) -> bool {
        let is_lacking = |id: &Id| other.schema.has_parent_of(id) && !other.schema.has(id);
        self.columns().into_iter().any(|(id, _)| is_lacking(id))
    }

    /// Whether it would read another column in the other server's rows than that server does.
    ///
    /// Attribute numbers alone do not show that a name has passed to another column, because they
    /// also differ after a server was restored from a dump.
    fn misreads(self, other: Self) -> bool {
        let has_moved = |(id, column): (&Id, &Object)| {
            other.schema.get(id).is_some_and(|namesake| namesake.rank != column.rank)
        };
        (self.is_unanswerable_at(other) || self.columns().into_iter().any(has_moved))
            && self.substitutes_column(other)
    }
}

/// Chooses the definition of an object on which the sources disagree. `None` makes it absent.
pub(crate) fn choose(
    id: &Id,
    variants: &Variants<'_>,
    sources: &SourceSchemas,
    replica: &Schema,
) -> Option<Object> {
    let mut all = Vec::new();
    for &(server, object) in variants {
        all.push(Version { id, object, schema: sources.get(server)? });
    }
    // The replica keeps its definition for as long as any server has the same.
    let mut preferred = all.clone();
    preferred.retain(|version| replica.has_like(id, version.object));
    if preferred.is_empty() {
        preferred.clone_from(&all);
    }

    let first = preferred.first()?.object;
    if preferred.iter().any(|version| all.iter().any(|other| version.misreads(*other))) {
        if id.kind != Kind::View {
            return None;
        }
        let known = replica.get(id).filter(|known| is_suspended(known));
        return suspended(id, known.unwrap_or(first), SUSPENDED);
    }
    // A server that has dropped a column has also taken it out of its definition.
    let answerable = preferred
        .iter()
        .chain(&all)
        .find(|version| !all.iter().any(|other| version.is_unanswerable_at(*other)));
    Some(answerable.map_or(first, |version| version.object).clone())
}

/// Remembers the result of `differing_readers` for the last catalogs, because every scope needs it.
#[derive(Default)]
pub struct DifferingReaders(Mutex<Remembered>);

#[derive(Default)]
struct Remembered {
    /// These keep the catalogs' addresses from being reused, without keeping their contents.
    catalogs: Vec<Weak<Catalog>>,
    sets: Arc<[BTreeSet<String>]>,
}

impl DifferingReaders {
    pub(crate) fn of(&self, catalogs: &SourceCatalogs) -> Arc<[BTreeSet<String>]> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.catalogs.iter().map(Weak::as_ptr).ne(catalogs.values().map(Arc::as_ptr)) {
            last.sets = differing_readers(catalogs).into();
            last.catalogs = catalogs.values().map(Arc::downgrade).collect();
        }
        Arc::clone(&last.sets)
    }
}

/// Returns the views and functions on which the sources disagree, each together with the tables
/// that it names. [`choose`] needs their columns, so a migration must look at all or none of a set.
fn differing_readers(catalogs: &SourceCatalogs) -> Vec<BTreeSet<String>> {
    if catalogs.len() < 2 {
        return Vec::new();
    }
    let mut tables = BTreeSet::new();
    let mut firsts: BTreeMap<&Id, &Object> = BTreeMap::new();
    let mut differing = Vec::new();
    for (_, unit) in catalogs.values().flat_map(|catalog| catalog.units()) {
        let Some((id, object)) = unit.objects.0.first_key_value() else { continue };
        if id.kind == Kind::Table {
            tables.insert(id.name.as_str());
        } else if reads_columns(id.kind) {
            let first = *firsts.entry(id).or_insert(object);
            if !first.is_like(object) {
                differing.extend([(id, first), (id, object)]);
            }
        }
    }

    let mut sets = Vec::new();
    for (id, object) in differing {
        let named = tokens(&object.definition).filter(|token| tables.contains(token));
        sets.push(named.chain([id.name.as_str()]).map(str::to_owned).collect());
    }
    sets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merge::variants;

    /// Returns a server whose table has these columns, and whose view has this select list. `-`
    /// stands for a dropped column.
    fn server((columns, list): (&str, &str)) -> Schema {
        let quoted = |word: &str| match word {
            "AS" | "," => word.to_owned(),
            _ => format!("\"{word}\""),
        };
        let mut schema = Schema::default();
        schema.put(&Id::table("\"t\""), &Object::default());
        for (rank, name) in (1..).zip(columns.split(' ')).filter(|(_, name)| *name != "-") {
            let column = Object { rank, ..Object::default() };
            schema.put(&Id::new("\"t\"", Kind::Column, &quoted(name)), &column);
        }
        let list = Vec::from_iter(list.split(' ').map(quoted)).join(" ");
        let definition = format!("CREATE OR REPLACE VIEW \"v\" AS SELECT {list} FROM \"t\";");
        schema.put(&Id::new("", Kind::View, "\"v\""), &Object { definition, ..Object::default() });
        schema
    }

    #[test]
    fn a_view_is_suspended_only_if_it_would_read_another_column() {
        let old = ("x y z", "x , y");
        for (new, expected) in [
            (("y x z", "y AS x , x AS y"), None),
            (("was y z x", "was AS x , y"), None),
            (("was y z x", "was AS x , y , x AS new"), None),
            (("- x z", "z AS x , x AS y"), None),
            (("- y z cents", "cents AS x , y"), None),
            // Ordinary changes of a view, also at a server with other attribute numbers.
            (("x y z", "z AS x , y"), Some(0)),
            (("x y z new", "new AS x , y"), Some(0)),
            (("- x y z new", "x , y , new"), Some(0)),
            (("x - z", "x"), Some(1)),
        ] {
            let id = Id::new("", Kind::View, "\"v\"");
            let servers = [old, new].map(|described| Arc::new(server(described)));
            let sources = SourceSchemas::from_iter(
                ["a", "b"].map(String::from).into_iter().zip(servers.clone()),
            );
            let variants = variants(&sources);
            let mut replica = server(old);
            let chosen = choose(&id, &variants[&id], &sources, &replica).unwrap();
            match expected {
                Some(index) => assert!(servers[index].has_like(&id, &chosen), "{new:?}"),
                None => assert!(is_suspended(&chosen), "{new:?}"),
            }
            replica.put(&id, &chosen);
            assert_eq!(choose(&id, &variants[&id], &sources, &replica), Some(chosen), "{new:?}");
        }
    }
}
