//! Finding a table at a server, and making what it lacks where that is wanted.

use super::catalogue::{CatalogColumn, CatalogTable, catalogued};
use super::create;
use super::names::{alter_type, quoted, rows_of, type_in_sql};
use super::partitions;
use super::renamed::name_now;
use super::shape::TableShape;
use crate::postgres::{Failure, Sql, quote};
use crate::problem::{Kind, Problem};
use crate::record::{Column, TableSchema};
use crate::tablet::postgres::servers::sharding::Sharding;
use std::collections::{BTreeMap, BTreeSet};

/// Types whose equal values have one text. Others may too, at the cost of a look.
const ONE_TEXT: [&str; 16] = [
    "int2",
    "int4",
    "int8",
    "oid",
    "bool",
    "text",
    "varchar",
    "bpchar",
    "name",
    "char",
    "bytea",
    "uuid",
    "date",
    "time",
    "timestamp",
    "timestamptz",
];

/// Integer types: their keys are sorted as numbers, as the server's index is.
const INTEGERS: [&str; 3] = ["int2", "int4", "int8"];

/// What is done about tables and columns that the server lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MissingPolicy {
    pub create_tables: bool,
    pub add_columns: bool,
    /// The server has rows of the table that do not come again. If it is gone, so are they, and nobody makes it anew unasked.
    pub held: bool,
    /// All rows of the table come now.
    pub whole: bool,
    /// The rows that the server has of it were replicated, and those that come now replace them.
    pub replaces: bool,
}

/// Why there is no shape.
#[derive(Debug)]
pub enum ShapeError {
    /// The server or the way to it said so.
    Server(Failure),
    /// The server lacks something.
    Lacks(Problem),
}

impl From<Failure> for ShapeError {
    fn from(failure: Failure) -> Self {
        Self::Server(failure)
    }
}

pub(super) fn lacks(kind: Kind, message: String, sql: impl Into<String>) -> ShapeError {
    ShapeError::Lacks(Problem::new(kind, message).with_sql(sql))
}

/// What the other versions of a source's table say about one of them.
#[derive(Default)]
pub struct Lineage<'a> {
    /// Columns that every version has: one that the server lacks was dropped there.
    pub(super) always: Vec<&'a str>,
    /// Columns that only other versions have.
    pub(super) retired: Vec<&'a str>,
    /// The statements that create the source's types, by name.
    pub(super) create_types: Option<&'a BTreeMap<String, String>>,
}

impl<'a> Lineage<'a> {
    #[must_use]
    pub fn of(schema: &'a TableSchema, learned: &'a [TableSchema], create_types: &'a BTreeMap<String, String>) -> Self {
        let versions = learned.iter().filter(|other| other.table == schema.table);
        let names = |version: &'a TableSchema| version.columns.iter().map(|column| &*column.name);
        let has = |version: &'a TableSchema, name: &str| names(version).any(|known| known == name);
        Self {
            always: names(schema).filter(|name| versions.clone().all(|version| has(version, name))).collect(),
            retired: versions.flat_map(names).filter(|name| !has(schema, name)).collect(),
            create_types: Some(create_types),
        }
    }
}

/// Finds a table at the server; creates what is missing, where that is wanted.
pub async fn find(
    sql: &mut Sql,
    schema: &TableSchema,
    missing: MissingPolicy,
    lineage: &Lineage<'_>,
) -> Result<TableShape, ShapeError> {
    let mut quoted = quoted(&schema.name);
    if schema.columns.is_empty() && schema.version > 0 {
        let problem = Problem::new(
            Kind::TableDefinition,
            format!("table {quoted} has no columns at the source, so there is nothing to write"),
        );
        return Err(ShapeError::Lacks(problem.with_remedy(format!("leave it out: exclude = [\"{}\"]", schema.name))));
    }
    let mut found = catalogued(sql, &quoted).await?;
    if found.is_none()
        && missing.held
        && let Some(name) = name_now(sql, schema.table).await?
    {
        found = catalogued(sql, &name).await?;
        quoted = name;
    }
    if found.is_none() {
        create::table(sql, schema, missing, lineage).await?;
        found = catalogued(sql, &quoted).await?;
    }
    let Some(mut table) = found else {
        return Err(lacks(Kind::TableMissing, format!("table {quoted} does not exist"), ""));
    };
    if let Some(other) = table.other {
        let problem = Problem::new(
            Kind::TableDefinition,
            format!("{quoted} is {other} here, and rows are written to tables only"),
        );
        return Err(ShapeError::Lacks(problem.with_remedy("give it another name, and create the table")));
    }
    if create::alter(sql, schema, &quoted, &table, missing, lineage).await? {
        table = catalogued(sql, &quoted).await?.unwrap_or(table);
    }
    shape(schema, quoted, &table)
}

/// Columns beside the key whose type at the server may change or refuse what the source has: each as SQL takes its name, its type
/// there, and the source's.
pub(crate) fn other_types(schema: &TableSchema, table: &CatalogTable) -> Vec<(String, String, String)> {
    let other = |column: &Column| {
        let held = &table.columns.get(&column.name)?.base;
        let differs = !column.key && !keeps_apart(&column.type_name, held);
        differs.then(|| (quote(&column.name), held.clone(), column.type_name.clone()))
    };
    schema.columns.iter().filter_map(other).collect()
}

fn shape(schema: &TableSchema, quoted: String, table: &CatalogTable) -> Result<TableShape, ShapeError> {
    let held = written_columns(schema, &quoted, table)?;
    let typed = |(column, held): (&Column, &&CatalogColumn)| (quote(&column.name), held.type_name.clone());
    let columns = schema.columns.iter().zip(&held).map(typed).collect();
    let exact = held.iter().map(|held| held.exact.clone()).collect();
    if let Some(mend) = &table.references {
        let message = format!(
            "foreign keys of table {quoted} act on what is replicated, too, and could delete what the source keeps; it has \
             checked them"
        );
        return Err(lacks(Kind::TableDefinition, message, mend));
    }
    let key: Vec<usize> = (0..schema.columns.len()).filter(|&place| schema.columns[place].key).collect();
    let numbers: BTreeSet<i16> = key
        .iter()
        .filter_map(|&place| table.columns.get(&schema.columns[place].name))
        .map(|found| found.number)
        .collect();
    key.iter().try_for_each(|&place| check_key_column(&schema.columns[place], &quoted, table))?;
    let arbiter = arbiter(schema, &quoted, table, (&key, &numbers))?;
    let equal = |place: &usize| {
        let found = table.columns.get(&schema.columns[*place].name);
        let operator = found.and_then(|found| arbiter?.get(&found.number).cloned()).unwrap_or_else(|| "=".into());
        (found.map_or_else(String::new, |found| found.compared_as.clone()), operator)
    };
    let equals = key.iter().map(equal).collect();
    let is_loose = |place: &usize| {
        let found = table.columns.get(&schema.columns[*place].name);
        found.is_none_or(|found| !ONE_TEXT.contains(&&*found.base))
    };
    let loose = key.iter().copied().filter(is_loose).collect();
    let integer_key = key.first().is_some_and(|&place| INTEGERS.contains(&schema.columns[place].type_name.as_str()));
    let other_unique = table.partitioned || table.uniques.iter().any(|unique| *unique != numbers);
    let (added, retyped, sharding) = (Vec::new(), Vec::new(), Sharding::default());
    let (schema, part_of, rows) = (schema.clone(), table.part_of.clone(), rows_of(&quoted, table.partitioned));
    let (acts, leaves_out, unlogged) = (table.acts, table.leaves_out, table.unlogged);
    Ok(TableShape {
        schema,
        quoted,
        rows,
        key,
        equals,
        columns,
        exact,
        added,
        retyped,
        loose,
        integer_key,
        other_unique,
        parted: table.partitioned,
        acts,
        leaves_out,
        reads_others: table.reads_others,
        awaited: false,
        unlogged,
        part_of,
        at_citus: table.at_citus,
        sharding,
    })
}

/// What the server has of each column, as rows are written to it.
fn written_columns<'a>(
    schema: &TableSchema,
    quoted: &str,
    table: &'a CatalogTable,
) -> Result<Vec<&'a CatalogColumn>, ShapeError> {
    let has_key = schema.columns.iter().any(|column| column.key);
    let written = |column: &Column| {
        let name = quote(&column.name);
        let found = table.columns.get(&column.name);
        let found =
            found.ok_or_else(|| lacks(Kind::ColumnMissing, format!("table {quoted} lacks column {name}"), ""))?;
        let is_updated = !column.key && has_key;
        match found.own.as_ref().filter(|_| is_updated || !found.identity) {
            None => Ok(found),
            Some(mend) => Err(lacks(
                Kind::TableDefinition,
                format!(
                    "table {quoted} takes no values of the source for column {name}, because it is GENERATED ALWAYS"
                ),
                format!("ALTER TABLE {quoted} {mend};"),
            )),
        }
    };
    schema.columns.iter().map(written).collect()
}

/// Refuses a key column that may take different values of the source for one.
fn check_key_column(column: &Column, quoted: &str, table: &CatalogTable) -> Result<(), ShapeError> {
    let held = table.columns.get(&column.name).map_or("", |found| found.base.as_str());
    if table.columns.get(&column.name).is_some_and(|found| found.blind) {
        let name = quote(&column.name);
        let message = format!(
            "table {quoted} has a collation at its key column {name} that takes different texts for equal, so rows of the \
             source could become one"
        );
        let sql = format!("ALTER TABLE {quoted} ALTER COLUMN {name} TYPE {} COLLATE \"C\";", type_in_sql(held));
        return Err(lacks(Kind::TableDefinition, message, sql));
    }
    if !keeps_apart(&column.type_name, held) {
        let (name, wanted) = (quote(&column.name), type_in_sql(&column.type_name));
        let message = format!(
            "table {quoted} has {held} in its key column {name} and the source has {}, whose values it may not keep apart",
            column.type_name
        );
        let sql = alter_type(quoted, (&name, held), &wanted);
        return Err(lacks(Kind::ColumnType, message, sql));
    }
    Ok(())
}

/// The unique index that tells the rows apart by their key, as [`CatalogTable::arbiters`] has it; `None` where there is no key.
fn arbiter<'a>(
    schema: &TableSchema,
    quoted: &str,
    table: &'a CatalogTable,
    (key, numbers): (&[usize], &BTreeSet<i16>),
) -> Result<Option<&'a BTreeMap<i16, String>>, ShapeError> {
    let arbiter = table.arbiters.iter().find(|arbiter| arbiter.keys().eq(numbers));
    let is_key = |name: &String| key.iter().any(|&place| schema.columns[place].name == *name);
    if let Some(by) = table.parted_by.iter().find(|name| !key.is_empty() && !is_key(name)) {
        return Err(ShapeError::Lacks(partitions::otherwise(schema, quoted, by)));
    }
    if !key.is_empty() && arbiter.is_none() {
        let names: Vec<String> = key.iter().map(|&place| quote(&schema.columns[place].name)).collect();
        let sql = format!("CREATE UNIQUE INDEX ON {quoted} ({});", names.join(", "));
        return Err(lacks(Kind::KeyMissing, format!("table {quoted} has no unique index over its key"), sql));
    }
    Ok(arbiter)
}

/// Whether different values of a source's type stay different in a column of another.
fn keeps_apart(source: &str, held: &str) -> bool {
    match held {
        "text" | "varchar" => true,
        "numeric" | "int8" if matches!(source, "int2" | "int4" | "int8") => true,
        "int4" if source == "int2" => true,
        held => held == source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_s_type_keeps_the_source_s_values_apart() {
        assert!(keeps_apart("int4", "int8") && keeps_apart("uuid", "uuid") && keeps_apart("bpchar", "text"));
        assert!(!keeps_apart("int8", "int4") && !keeps_apart("text", "int4") && !keeps_apart("text", "citext"));
    }
}
