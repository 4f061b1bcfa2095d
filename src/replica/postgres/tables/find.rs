//! Looks up a table on a server, and creates what is missing if that is enabled.
//!
//! `find` compares one schema version of the source's table with the server's catalog. It returns
//! the `TableInfo` from which statements are built, or a *mismatch*: the reason why the table
//! cannot store the rows, usually with the SQL that fixes it.

use super::catalog::{CatalogColumn, CatalogTable, KeyIndex, read_table};
use super::info::{ColumnInfo, StreamKey, TableInfo};
use super::names::{is_built_in, relation_expr, type_in_sql};
use super::renamed::current_name;
use super::{create, partitions};
use crate::comparisons::backfills::hide_added;
use crate::promotion::jobs;
use crate::servers::sharding::Sharding;
use crate::tables::policy::LookupPolicy;
use std::collections::{BTreeMap, BTreeSet};
use untorn_core::definition::Partition;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Column, TableSchema};
use untorn_pg_client::{Failure, Sql, quote};
use untorn_schema::repairs::{self, Generation};

/// Types whose equal values always have the same text. Omitting such a type only costs an extra
/// query.
const CANONICAL_TEXT_TYPES: [&str; 16] = [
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

/// Integer types. Their keys are sorted numerically, like the server's index.
const INTEGERS: [&str; 3] = ["int2", "int4", "int8"];

/// Why a table lookup failed.
#[derive(Debug)]
pub enum TableLookupError {
    /// A server error or a connection failure.
    Server(Failure),
    /// The table is missing or unsuitable.
    Mismatch(Problem),
}

impl From<Failure> for TableLookupError {
    fn from(failure: Failure) -> Self {
        Self::Server(failure)
    }
}

pub(super) fn mismatch(kind: Kind, message: String, sql: impl Into<String>) -> TableLookupError {
    TableLookupError::Mismatch(Problem::new(kind, message).with_sql(sql))
}

/// What the other schema versions of a source table imply for one version.
#[derive(Default)]
pub struct Lineage<'a> {
    /// The columns that every version has. If the server lacks one, it was dropped there.
    pub(super) in_all_versions: Vec<&'a str>,
    /// Columns that only other versions have.
    pub(super) retired: Vec<&'a str>,
    /// Whether any other version has different key columns.
    pub(super) has_other_keys: bool,
    /// The statements that create the source's types, by name.
    pub(super) create_types: Option<&'a BTreeMap<String, String>>,
    /// Set if the table is a partition at the source.
    pub(super) partition: Option<Partition>,
    /// The data types of new columns, with their type modifiers, by column name.
    pub(super) types: BTreeMap<String, String>,
}

impl<'a> Lineage<'a> {
    /// Compares `schema` with the versions of the same table among `schemas`.
    #[must_use]
    pub fn new(
        schema: &'a TableSchema,
        schemas: &'a [TableSchema],
        create_types: &'a BTreeMap<String, String>,
    ) -> Self {
        let versions = schemas.iter().filter(|other| other.table == schema.table);
        let names = |version: &'a TableSchema| version.columns.iter().map(|column| &*column.name);
        let has = |version: &'a TableSchema, name: &str| names(version).any(|known| known == name);
        Self {
            in_all_versions: names(schema)
                .filter(|name| versions.clone().all(|version| has(version, name)))
                .collect(),
            has_other_keys: versions.clone().any(|other| StreamKey::differs(other, schema)),
            retired: versions.flat_map(names).filter(|name| !has(schema, name)).collect(),
            create_types: Some(create_types),
            partition: None,
            types: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn with_partition(self, partition: Option<Partition>) -> Self {
        Self { partition, ..self }
    }

    #[must_use]
    pub fn with_types(self, types: BTreeMap<String, String>) -> Self {
        Self { types, ..self }
    }
}

/// Looks up a table on the server, and creates what is missing if `policy` allows it.
pub async fn find(
    sql: &mut Sql,
    schema: &TableSchema,
    policy: LookupPolicy,
    lineage: &Lineage<'_>,
) -> Result<TableInfo, TableLookupError> {
    let mut quoted = jobs::stored_in(sql, &schema.name).await?;
    // Version 0 may have only the key columns, so it can be empty although the table is not.
    if schema.columns.is_empty() && schema.version > 0 && !policy.missing.follows {
        let problem = Problem::new(
            Kind::TableDefinition,
            format!("table {quoted} has no columns at the source, so there is nothing to write"),
        );
        return Err(TableLookupError::Mismatch(
            problem.with_remedy(format!("exclude it: exclude = [\"{}\"]", schema.name)),
        ));
    }

    let mut found = read_table(sql, &quoted).await?;
    // A table that has been written to may have been renamed on the replica. Look for it by its
    // OID.
    if found.is_none()
        && policy.keeps_old_rows()
        && let Some(name) = current_name(sql, schema.table).await?
    {
        found = read_table(sql, &name).await?;
        quoted = name;
    }

    if found.is_none() {
        create::table(sql, schema, policy, lineage).await?;
        found = read_table(sql, &quoted).await?;
    }
    let Some(mut table) = found else {
        return Err(mismatch(Kind::TableMissing, format!("table {quoted} does not exist"), ""));
    };
    if let Some(other) = table.non_table_kind {
        let problem = Problem::new(
            Kind::TableDefinition,
            format!("{quoted} is {other} on the replica, but rows can only be written to tables"),
        );
        return Err(TableLookupError::Mismatch(
            problem.with_remedy("rename it, and create the table"),
        ));
    }

    if create::alter(sql, schema, &quoted, &table, policy, lineage).await? {
        if policy.missing.follows {
            Box::pin(hide_added(sql)).await?;
        }
        table = read_table(sql, &quoted).await?.unwrap_or(table);
    }
    table_info(schema, quoted, &table, policy)
}

/// A column whose type on the replica may alter or refuse the source's values.
pub(crate) struct TypeMismatch {
    /// The quoted column name.
    pub(crate) column: String,
    pub(crate) replica_type: String,
    pub(crate) source_type: String,
}

/// Returns the non-key columns whose types do not match the source's.
pub(crate) fn mismatched_types(schema: &TableSchema, table: &CatalogTable) -> Vec<TypeMismatch> {
    let mismatched = |column: &Column| {
        let replica_type = &table.columns.get(&column.name)?.base_type;
        let differs = !column.key && !stays_distinct(&column.type_name, replica_type);
        differs.then(|| TypeMismatch {
            column: quote(&column.name),
            replica_type: replica_type.clone(),
            source_type: column.type_name.clone(),
        })
    };
    schema.columns.iter().filter_map(mismatched).collect()
}

/// Checks that a table can store the rows of this schema version, and describes how to write them.
fn table_info(
    schema: &TableSchema,
    quoted: String,
    table: &CatalogTable,
    policy: LookupPolicy,
) -> Result<TableInfo, TableLookupError> {
    let written = written_columns(schema, &quoted, table)?;
    let typed = |stored: &&CatalogColumn| ColumnInfo {
        name: quote(&stored.stored_name),
        // A cast to a domain would truncate a value to its length, whereas an assignment fails.
        type_name: match (&*stored.base_type, stored.comparison_cast.strip_prefix("::")) {
            ("varchar" | "_varchar" | "bpchar" | "bit" | "varbit", Some(base)) => base.to_owned(),
            _ => stored.type_name.clone(),
        },
    };
    let columns = written.iter().map(typed).collect();
    let exact_types = written.iter().map(|stored| stored.exact_type.clone()).collect();
    if !table.firing_foreign_keys.is_empty() {
        let triggers = table.firing_foreign_keys.iter();
        let fix = Vec::from_iter(triggers.map(|name| repairs::skip_trigger(&quoted, name)));
        let message = format!(
            "foreign keys of table {quoted} also fire on replicated changes, and could delete \
             rows that the source keeps; the source has already checked them"
        );
        return Err(mismatch(Kind::TableDefinition, message, fix.join("\n")));
    }

    let key: Vec<usize> =
        (0..schema.columns.len()).filter(|&index| schema.columns[index].key).collect();
    let numbers: BTreeSet<i16> = key.iter().map(|&index| written[index].number).collect();
    for &index in &key {
        check_key_column(&schema.columns[index], written[index], &quoted, policy)?;
    }
    let key_index = key_index(schema, &quoted, table, &key, &numbers)?;
    let has_temporal_key = key_index.is_some_and(|index| index.is_temporal);
    let has_loose_collation = key_index.is_some_and(|index| index.has_loose_collation);

    // Keys are compared with the operators of their unique index, so that statements can use it and
    // agree with it on equality.
    let mut key_operators = Vec::new();
    let mut ambiguous_keys = Vec::new();
    for &index in &key {
        let column = written[index];
        let equality = key_index.and_then(|index| index.columns.get(&column.number));
        let operator = equality.map_or("=", |equality| &equality.operator);
        let collation = equality.map_or("", |equality| &equality.collation);
        key_operators.push((format!("{}{collation}", column.comparison_cast), operator.to_owned()));

        let is_loose = has_loose_collation && !collation.is_empty();
        // Only a followed schema is known to have the source's collation.
        if is_loose && !policy.missing.follows {
            return Err(loose_collation_error(&schema.columns[index], column, &quoted));
        }
        if is_loose || !has_canonical_text(column) {
            ambiguous_keys.push(index);
        }
    }

    let integer_key = key
        .first()
        .is_some_and(|&index| INTEGERS.contains(&schema.columns[index].type_name.as_str()));
    // The periods of a temporal key can conflict without being equal.
    let has_other_unique = table.partitioned
        || table.is_mirrored
        || has_temporal_key
        || table.uniques.iter().any(|unique| *unique != numbers);
    let index_of = |number: &i16| written.iter().position(|column| column.number == *number);
    let unique_columns = (table.unique_columns().filter(|unique| *unique != numbers))
        .filter_map(|unique| unique.iter().map(index_of).collect())
        .collect();

    // The fields that depend on the sources, the configuration or other schema versions get
    // defaults here. The callers fill them in.
    Ok(TableInfo {
        schema: schema.clone(),
        relation_expr: relation_expr(&quoted, table.partitioned),
        quoted,
        key,
        key_operators,
        columns,
        exact_types,
        inner_limits: written.iter().map(|stored| stored.inner_limits.clone()).collect(),
        added: Vec::new(),
        absent: BTreeSet::new(),
        fills: Vec::new(),
        labels: None,
        retyped: Vec::new(),
        ambiguous_keys,
        has_loose_collation,
        has_temporal_key,
        is_mirrored: table.is_mirrored,
        integer_key,
        has_other_unique,
        unique_columns,
        partitioned: table.partitioned,
        is_order_sensitive: table.is_order_sensitive,
        may_suppress_rows: table.may_suppress_rows,
        has_check_functions: table.has_check_functions,
        follows_source: false,
        awaits_copy: false,
        unlogged: table.unlogged,
        ancestors: table.ancestors.clone(),
        has_citus: table.has_citus,
        marks_inserts: true,
        expects_old_rows: false,
        dropped: Vec::new(),
        stored_columns: table.columns.values().map(|column| column.stored_name.clone()).collect(),
        abandoned: Vec::new(),
        partly_dropped: Vec::new(),
        preferred_stream: None,
        sharding: Sharding::default(),
        sources: None,
        shares_keys: false,
        has_several_sources: false,
        stream_keys: BTreeMap::new(),
    })
}

/// Returns the server's column for each of the schema's columns, and checks that it is writable.
fn written_columns<'a>(
    schema: &TableSchema,
    quoted: &str,
    table: &'a CatalogTable,
) -> Result<Vec<&'a CatalogColumn>, TableLookupError> {
    let has_key = schema.columns.iter().any(|column| column.key);
    let written = |column: &Column| {
        let name = quote(&column.name);
        let found = table.columns.get(&column.name);
        let found = found.ok_or_else(|| {
            mismatch(Kind::ColumnMissing, format!("table {quoted} lacks column {name}"), "")
        })?;
        let is_updated = !column.key && has_key;
        match found.generation {
            None => Ok(found),
            // Inserts override the identity, so only an update would be rejected.
            Some(Generation::Identity) if !is_updated => Ok(found),
            Some(generation) => Err(mismatch(
                Kind::TableDefinition,
                format!(
                    "table {quoted} does not accept the source's values for column {name}, \
                     because it is GENERATED ALWAYS"
                ),
                repairs::make_writable(quoted, &name, &found.exact_type, generation),
            )),
        }
    };
    schema.columns.iter().map(written).collect()
}

/// Refuses a key column that may treat different source values as equal.
fn check_key_column(
    column: &Column,
    stored: &CatalogColumn,
    quoted: &str,
    policy: LookupPolicy,
) -> Result<(), TableLookupError> {
    let name = quote(&column.name);
    let replica_type = &stored.base_type;

    // While the sources rename a type, some of them have another name for it than the replica.
    let may_be_renamed =
        policy.missing.follows && stored.has_defined_type && !is_built_in(&column.type_name);
    if !may_be_renamed && !stays_distinct(&column.type_name, replica_type) {
        let message = format!(
            "table {quoted} has type {replica_type} in key column {name}, but the source has {}, \
             so distinct values may become equal",
            column.type_name
        );
        let sql = repairs::convert(quoted, (&name, replica_type), &type_in_sql(&column.type_name));
        return Err(mismatch(Kind::ColumnType, message, sql));
    }
    Ok(())
}

/// Whether equal values of a column's type always have the same text.
fn has_canonical_text(column: &CatalogColumn) -> bool {
    // Without a length, `bpchar` keeps the trailing spaces that it ignores.
    let keeps_spaces = column.base_type == "bpchar" && !column.exact_type.ends_with(')');
    CANONICAL_TEXT_TYPES.contains(&column.base_type.as_str()) && !keeps_spaces
}

fn loose_collation_error(
    column: &Column,
    stored: &CatalogColumn,
    quoted: &str,
) -> TableLookupError {
    let name = quote(&column.name);
    let message = format!(
        "table {quoted} has a nondeterministic collation on key column {name}, so distinct \
         source rows could be merged, unless replica.follow_schema is set"
    );
    let sql = repairs::compare_by_bytes(quoted, &name, &type_in_sql(&stored.base_type));
    mismatch(Kind::TableDefinition, message, sql)
}

/// Returns the unique index on the key, or `None` if the table has no key.
fn key_index<'a>(
    schema: &TableSchema,
    quoted: &str,
    table: &'a CatalogTable,
    key: &[usize],
    numbers: &BTreeSet<i16>,
) -> Result<Option<&'a KeyIndex>, TableLookupError> {
    let found = table.key_index(numbers);
    let is_key = |name: &String| key.iter().any(|&index| schema.columns[index].name == *name);

    // PostgreSQL requires a unique index on a partitioned table to include the partition key.
    if let Some(column) = table.partition_key.iter().find(|name| !key.is_empty() && !is_key(name)) {
        return Err(TableLookupError::Mismatch(partitions::partition_key_problem(
            schema, quoted, column,
        )));
    }
    if !key.is_empty() && found.is_none() {
        let sql = create::key_index_sql(schema, quoted);
        return Err(mismatch(
            Kind::KeyMissing,
            format!("table {quoted} has no unique index on its key"),
            sql,
        ));
    }
    Ok(found)
}

/// Whether distinct values of the source's type stay distinct in a column of the replica's type.
fn stays_distinct(source: &str, replica: &str) -> bool {
    match replica {
        "text" | "varchar" => true,
        "numeric" | "int8" if matches!(source, "int2" | "int4" | "int8") => true,
        "int4" if source == "int2" => true,
        replica => replica == source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_types_keep_source_values_distinct() {
        assert!(
            stays_distinct("int4", "int8")
                && stays_distinct("uuid", "uuid")
                && stays_distinct("bpchar", "text")
        );
        assert!(
            !stays_distinct("int8", "int4")
                && !stays_distinct("text", "int4")
                && !stays_distinct("text", "citext")
        );
    }
}
