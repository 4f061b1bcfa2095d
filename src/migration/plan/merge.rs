//! Merges the sources' schemas into one that accepts the rows of all of them.
//!
//! - An object is added as soon as one server has it, and dropped once no server has it.
//! - A constraint or default exists only while every server with its table has it. A constraint is
//!   `NOT VALID` while it is so on any of them.
//! - The same holds for an owner, a privilege or a permissive policy, because it applies to the
//!   rows of all servers.
//! - A column has the widest of its types, or `text` if none can store the others' values.
//! - Any other definition changes once no server has the replica's version.
//!
//! For example, while a migration has reached shard A but not shard B:
//!
//! | object           | shard A  | shard B   | merged   |
//! |------------------|----------|-----------|----------|
//! | column `id`      | `bigint` | `integer` | `bigint` |
//! | column `note`    | `text`   | missing   | `text`   |
//! | `CHECK (id > 0)` | present  | missing   | missing  |

use crate::access::grants;
use crate::object::{Aspect, Facts, Id, Kind, Object, Schema};
use crate::replaced_columns::{self, reads_columns};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sources' schemas, by server name.
pub(crate) type SourceSchemas = BTreeMap<String, Arc<Schema>>;

/// An object as each server that has it defines it.
pub(crate) type Variants<'a> = Vec<(&'a str, &'a Object)>;

/// An index of the servers that have each possible parent. With a schema for each source, asking
/// every server about every object would take quadratic time.
pub(crate) struct Parents<'a>(BTreeMap<String, BTreeMap<&'a str, &'a Schema>>);

impl<'a> Parents<'a> {
    pub(crate) fn new(sources: &'a SourceSchemas) -> Self {
        let mut parents: BTreeMap<String, BTreeMap<_, _>> = BTreeMap::new();
        for (server, schema) in sources {
            for name in schema.children("").filter_map(|(id, _)| id.name_as_parent()) {
                parents.entry(name).or_default().insert(&**server, &**schema);
            }
        }
        Self(parents)
    }

    /// Returns the servers that have the object to which this one belongs, in order.
    pub(crate) fn of(&self, id: &Id) -> impl Iterator<Item = (&'a str, &'a Schema)> {
        self.0.get(&id.parent).into_iter().flatten().map(|(server, schema)| (*server, *schema))
    }
}

/// The result of merging the sources' schemas.
#[derive(Default)]
pub(crate) struct Merged {
    /// The schema that the replica should have once it has caught up.
    pub(crate) wanted: Schema,
    /// The objects that are left alone, because untorn's role at the replica is not a member of
    /// their owner. Their expressions would run with that role's privileges.
    pub(crate) untrusted: Schema,
}

/// Returns each object's definitions at the servers that have it.
pub(crate) fn variants(sources: &SourceSchemas) -> BTreeMap<&Id, Variants<'_>> {
    let mut all: BTreeMap<_, Variants<'_>> = BTreeMap::new();
    for (server, schema) in sources {
        for (id, object) in schema.iter() {
            // A superuser's objects belong to untorn's role at the replica.
            let is_superuser = id.kind == Kind::Owner && schema.is_superuser(&object.owner);
            if id.kind != Kind::Role && !object.is_invalid() && !is_superuser {
                all.entry(id).or_default().push((server, object));
            }
        }
    }
    all
}

/// Merges the sources' schemas. `replica` supplies the roles that untorn can act as, and decides
/// between definitions on which the sources disagree.
pub(crate) fn merge(sources: &SourceSchemas, replica: &Schema) -> Merged {
    let is_trusted = |&(server, Object { owner, .. }): &(&str, &Object)| {
        sources[server].is_superuser(owner) || replica.inherits_from(owner)
    };
    let parents = Parents::new(sources);
    let mut merged = Merged::default();
    for (id, variants) in variants(sources) {
        if let Some((_, object)) = variants.iter().find(|variant| !is_trusted(variant)) {
            merged.untrusted.put(id, object);
        } else if let Some(object) = choose(id, &variants, sources, &parents, replica) {
            merged.wanted.0.insert(id.clone(), object);
        }
    }
    merged
}

/// Returns the definition that suits all servers, or `None` if the replica must lack the object.
fn choose(
    id: &Id,
    variants: &Variants<'_>,
    sources: &SourceSchemas,
    parents: &Parents<'_>,
    replica: &Schema,
) -> Option<Object> {
    let objects = || variants.iter().map(|(_, object)| *object);
    let (_, first) = variants.first()?;
    if id.kind == Kind::Column {
        // A collation that a schema defines may merge keys that another server keeps apart.
        let widest = objects().filter(|wide| objects().all(|other| stores(wide, other)));
        let widest = widest.min_by_key(|column| has_defined_collation(column));
        let common = widest.cloned().or_else(|| common_numeric(objects()));
        return Some(common.unwrap_or_else(|| as_text(first)));
    }

    // An enum needs the labels of all servers.
    if objects().all(Object::is_enum) {
        return objects().cloned().reduce(|all, next| with_labels_of(&all, &next));
    }

    // A server that lacks the table sends no rows for it, and so has no say.
    let must_agree = id.kind.is_constraint() || id.kind == Kind::Owner;
    let needs_all_servers = must_agree || matches!(id.kind, Kind::Default | Kind::Privileges);
    if needs_all_servers && variants.len() < parents.of(id).count() {
        return None;
    }

    if must_agree && !objects().all(|object| object.is_like(first)) {
        // A constraint that only some servers have validated still holds for all new rows.
        let weak = first.not_valid();
        return objects().all(|object| object.not_valid().is_like(&weak)).then_some(weak);
    }
    if id.kind == Kind::Privileges {
        return grants::common(&Vec::from_iter(objects())).filter(|common| {
            // An empty intersection is omitted, unless a source itself describes empty privileges.
            // That happens for types and functions, on which PUBLIC has privileges by default.
            grants::grants_any(common) || !objects().all(grants::grants_any)
        });
    }

    // A permissive policy would also show the rows of a server that hides them.
    if id.kind == Kind::Policy && !objects().any(Object::is_restrictive) {
        let row_security = Id::property(&id.parent, Aspect::RowSecurity);
        if parents.of(id).any(|(_, schema)| schema.has(&row_security) && !schema.has(id)) {
            return None;
        }
    }
    if reads_columns(id.kind) && !objects().all(|object| object.is_like(first)) {
        return replaced_columns::choose(id, variants, sources, replica);
    }
    // The replica keeps its definition for as long as any server has the same.
    Some(objects().find(|object| replica.has_like(id, object)).unwrap_or(first).clone())
}

/// Adds to an enum the labels that it lacks, each before its successor in `other`.
pub(crate) fn with_labels_of(object: &Object, other: &Object) -> Object {
    let mut labels = object.labels().to_vec();
    let mut successor = labels.len();
    for label in other.labels().iter().rev() {
        match labels.iter().position(|known| known == label) {
            Some(position) => successor = position,
            None => labels.insert(successor, label.clone()),
        }
    }
    Object { facts: Facts::Enum { labels }, ..object.clone() }
}

const TEXT: &str = "\"text\"";

/// Returns the column with the type `text` and the default collation.
pub(crate) fn as_text(column: &Object) -> Object {
    Object { definition: TEXT.into(), facts: Facts::column("", "text", "text"), ..column.clone() }
}

/// Returns an unconstrained `numeric`, if all of these columns have that type with any scale.
pub(crate) fn common_numeric<'a>(columns: impl IntoIterator<Item = &'a Object>) -> Option<Object> {
    let is_numeric = |column: &Object| column.type_name() == "numeric";
    let mut columns = columns.into_iter();
    let first = columns.next()?;
    (is_numeric(first) && columns.all(is_numeric))
        .then(|| Object { definition: "numeric".into(), ..first.clone() })
}

/// Whether a column's collation is not built in. Only such a collation can be nondeterministic.
pub(crate) fn has_defined_collation(column: &Object) -> bool {
    column.collate_clause().contains("\".\"")
        && !column.collate_clause().contains("\"pg_catalog\".")
}

pub(crate) fn is_string(column: &Object) -> bool {
    column.definition == TEXT || column.type_name() == "varchar"
}

/// Whether one column can store every value of another unchanged.
pub(crate) fn stores(wide: &Object, narrow: &Object) -> bool {
    // The modifiers of `numeric(5,2)` are 5 and 2.
    let modifiers = |column: &Object| -> Vec<i32> {
        let list = column.definition.split(['(', ')']).nth(1).unwrap_or_default();
        list.split(',').filter_map(|number| number.parse().ok()).collect()
    };

    // An empty list of modifiers means that the type has no declared length or precision.
    match (wide.type_name(), narrow.type_name(), &modifiers(wide)[..], &modifiers(narrow)[..]) {
        _ if wide.definition == narrow.definition || wide.definition == TEXT => true,
        ("int4", "int2", ..) | ("int8", "int2" | "int4", ..) => true,
        ("numeric", "int2" | "int4" | "int8" | "numeric", [], _)
        | ("varchar", "varchar" | "text", [], _) => true,
        ("inet", "cidr", ..) | ("varbit", "bit" | "varbit", [], _) => true,
        // untorn's sessions are in UTC, so the conversion does not shift the values.
        ("timestamptz", "timestamp", [] | [6], _) => true,
        ("varchar", "varchar", [long], [short]) => long >= short,
        // Another scale would round or pad the values.
        ("numeric", "numeric", [digits, scale], [fewer_digits, other_scale]) => {
            scale == other_scale && digits >= fewer_digits
        }
        // A restriction to fields, as in `interval day`, truncates values.
        ("interval", ..) if wide.definition.contains(' ') => false,
        // These types have six fractional digits by default.
        (
            name @ ("time" | "timetz" | "timestamp" | "timestamptz" | "interval"),
            other,
            more,
            fewer,
        ) => name == other && more.first().unwrap_or(&6) >= fewer.first().unwrap_or(&6),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    const TYPES: [(&str, &str); 8] = [
        ("integer", "int4"),
        ("bigint", "int8"),
        ("numeric", "numeric"),
        ("numeric(5,2)", "numeric"),
        ("numeric(6,4)", "numeric"),
        ("character varying(9)", "varchar"),
        ("boolean", "bool"),
        (TEXT, "text"),
    ];

    fn object(definition: &str, facts: Facts) -> Object {
        Object { definition: definition.into(), facts, owner: "root".into(), ..Object::default() }
    }

    fn schemas() -> impl Strategy<Value = Schema> {
        let names = || (select(&["t", "u"][..]), select(&["a", "b"][..]));
        let columns = vec((names(), select(&TYPES[..])), 0..5);
        let checks = vec((names(), select(&["x", "y"][..])), 0..5);
        (columns, checks, subsequence(vec!["p", "q", "r", "s"], 0..4)).prop_map(
            |(columns, checks, labels)| {
                let labels = labels.into_iter().map(String::from).collect();
                let mut all = BTreeMap::from([
                    (
                        Id::new("", Kind::Role, "root"),
                        object(
                            "",
                            Facts::Role {
                                is_superuser: true,
                                is_inherited: false,
                                is_member: false,
                            },
                        ),
                    ),
                    (Id::new("", Kind::Type, "e"), object("", Facts::Enum { labels })),
                ]);
                let columns = columns.into_iter().map(|(names, (sql, name))| {
                    (names, Kind::Column, object(sql, Facts::column("", name, "")))
                });
                let checks = checks
                    .into_iter()
                    .map(|(names, check)| (names, Kind::Check, object(check, Facts::None)));
                for ((table, name), kind, child) in columns.chain(checks) {
                    all.extend([
                        (Id::table(table), object("", Facts::None)),
                        (Id::new(table, kind, name), child),
                    ]);
                }
                Schema(all)
            },
        )
    }

    fn named(schemas: Vec<Schema>) -> SourceSchemas {
        (0..).map(|number: u8| number.to_string()).zip(schemas.into_iter().map(Arc::new)).collect()
    }

    proptest! {
        #[test]
        fn the_result_accepts_every_servers_rows_and_is_stable(
            sources in vec(schemas(), 1..4),
            replica in schemas(),
        ) {
            let sources = named(sources);
            let wanted = merge(&sources, &replica).wanted;
            for schema in sources.values() {
                for (id, object) in schema.iter() {
                    prop_assert!(match id.kind {
                        Kind::Column => stores(&wanted.0[id], object),
                        Kind::Type => object
                            .labels()
                            .iter()
                            .all(|label| wanted.0[id].labels().contains(label)),
                        Kind::Table => wanted
                            .of_kind(&id.name, Kind::Check)
                            .all(|(id, check)| schema.has_like(id, check)),
                        _ => true,
                    }, "{id}");
                }
            }
            prop_assert_eq!(&merge(&sources, &wanted).wanted, &wanted);
        }

        #[test]
        fn servers_that_agree_give_their_schema(mut schema in schemas(), replica in schemas()) {
            let wanted = merge(&named(vec![schema.clone(); 3]), &replica).wanted;
            schema.retain(|id, _| id.kind != Kind::Role);
            prop_assert_eq!(wanted, schema);
        }
    }
}
