//! A table as the server's catalog describes it.
//!
//! `read_table` only collects the facts. `find` and `create` compare them with the source's table.

use super::info::InnerLimit;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use untorn_core::record::table_name;
use untorn_pg_client::{Failure, Sql};
use untorn_schema::real_name;
use untorn_schema::repairs::Generation;

/// A column of the server's table.
pub(crate) struct CatalogColumn {
    /// Its unquoted name, which is a private one during a backfill.
    pub(crate) stored_name: String,
    /// The quoted, schema-qualified type, without a precision or length.
    pub(crate) type_name: String,
    /// The type with its precision or length.
    pub(crate) exact_type: String,
    pub(crate) inner_limits: Vec<InnerLimit>,
    /// The unqualified name of the type, or of its base type if it is a domain.
    pub(crate) base_type: String,
    /// Whether its values, or their elements, have an enum, composite or range type that a schema
    /// defines.
    pub(crate) has_defined_type: bool,
    /// The column's `attnum`, by which indexes refer to it.
    pub(crate) number: i16,
    /// Set if the column is GENERATED ALWAYS.
    pub(crate) generation: Option<Generation>,
    /// Whether it rejects rows that supply no value for it.
    pub(crate) is_required: bool,
    /// Whether it is part of the primary key.
    pub(crate) is_primary: bool,
    /// The cast to apply for comparisons: from a domain to its base type, otherwise empty.
    pub(crate) comparison_cast: String,
}

impl CatalogColumn {
    /// Reads a row of [`COLUMNS`].
    fn from_row(row: &tokio_postgres::Row) -> Self {
        let comparison_cast: Option<String> = row.get("comparison_cast");
        let inner_limits: Vec<&str> = row.get("inner_limits");
        let generation = match row.get("generated") {
            "" => row.get::<_, bool>("is_identity").then_some(Generation::Identity),
            "s" => Some(Generation::Stored),
            _ => Some(Generation::Virtual),
        };
        Self {
            stored_name: row.get("name"),
            type_name: row.get("type_name"),
            exact_type: row.get("exact_type"),
            inner_limits: inner_limits.into_iter().filter_map(InnerLimit::parse).collect(),
            base_type: row.get("base_type"),
            has_defined_type: row.get("has_defined_type"),
            number: row.get("number"),
            generation,
            is_required: row.get("is_required"),
            is_primary: row.get("is_primary"),
            comparison_cast: comparison_cast.unwrap_or_default(),
        }
    }
}

/// A unique index by which rows can be found. It alone decides which keys are equal.
pub(crate) struct KeyIndex {
    /// How it compares each of its columns, by the column's number.
    pub(crate) columns: BTreeMap<i16, Equality>,
    /// Whether it belongs to a key `WITHOUT OVERLAPS`, which an upsert cannot use.
    pub(crate) is_temporal: bool,
    /// Whether it has a nondeterministic collation, under which different strings may be equal.
    pub(crate) has_loose_collation: bool,
}

/// How an index compares a column.
pub(crate) struct Equality {
    pub(crate) operator: String,
    /// A COLLATE clause, or empty if the column's own collation is deterministic and suits.
    pub(crate) collation: String,
}

impl KeyIndex {
    /// Reads a row of [`INDEXES`].
    fn from_row(row: &tokio_postgres::Row) -> Self {
        let numbers: Vec<i16> = row.get("numbers");
        let operators: Vec<String> = row.get("operators");
        let collations: Vec<String> = row.get("collations");
        let equalities = operators.into_iter().zip(collations);
        let equalities = equalities.map(|(operator, collation)| Equality { operator, collation });
        Self {
            columns: numbers.into_iter().zip(equalities).collect(),
            is_temporal: row.get("is_temporal"),
            has_loose_collation: row.get("has_loose_collation"),
        }
    }
}

impl CatalogTable {
    /// Returns the unique index on exactly these columns, preferably the table's own identity.
    pub(crate) fn key_index(&self, numbers: &BTreeSet<i16>) -> Option<&KeyIndex> {
        self.key_indexes.iter().find(|index| index.columns.keys().eq(numbers))
    }

    /// Returns the columns of each unique index that covers all rows, and has no expressions.
    pub(crate) fn unique_columns(&self) -> impl Iterator<Item = BTreeSet<i16>> {
        self.key_indexes.iter().map(|index| index.columns.keys().copied().collect())
    }
}

/// The properties of a server's table that affect how it is written.
pub(crate) struct CatalogTable {
    /// The columns, by their real names.
    pub(crate) columns: HashMap<String, CatalogColumn>,
    key_indexes: Vec<KeyIndex>,
    /// The columns of every unique index and exclusion constraint.
    pub(crate) uniques: Vec<BTreeSet<i16>>,
    /// Whether it is partitioned. Partitions may have indexes of their own.
    pub(crate) partitioned: bool,
    /// The columns of the partition key.
    pub(crate) partition_key: Vec<String>,
    /// The quoted triggers of those foreign keys that fire on replicated changes.
    pub(crate) firing_foreign_keys: Vec<String>,
    /// A description of the relation if it is not a table that stores rows.
    pub(crate) non_table_kind: Option<&'static str>,
    /// Whether a server crash empties it.
    pub(crate) unlogged: bool,
    /// See [`super::info::TableInfo::is_order_sensitive`].
    pub(crate) is_order_sensitive: bool,
    /// See [`super::info::TableInfo::may_suppress_rows`].
    pub(crate) may_suppress_rows: bool,
    /// See [`super::info::TableInfo::ancestors`].
    pub(crate) ancestors: Vec<String>,
    /// See [`super::info::TableInfo::has_citus`].
    pub(crate) has_citus: bool,
    /// See [`super::info::TableInfo::has_check_functions`].
    pub(crate) has_check_functions: bool,
    /// See [`super::info::TableInfo::is_mirrored`].
    pub(crate) is_mirrored: bool,
    /// Whether untorn created it.
    pub(crate) created_by_untorn: bool,
    /// Whether the role may alter it.
    pub(crate) is_owned: bool,
    /// The name of the primary key constraint.
    pub(crate) primary_key: Option<String>,
    /// The names of NOT VALID CHECK constraints, which older rows need not satisfy.
    pub(crate) not_valid: Vec<String>,
}

const COLUMNS: &str = include_str!("columns.sql");
const PROPERTIES: &str = include_str!("properties.sql");
const INDEXES: &str = include_str!("indexes.sql");
const ANCESTORS: &str = include_str!("ancestors.sql");

/// Reads a table's catalog entry by its quoted name. Returns `None` if no relation has that name.
pub(crate) async fn read_table(
    sql: &mut Sql,
    quoted: &str,
) -> Result<Option<CatalogTable>, Failure> {
    let property_rows = sql.query_cached(PROPERTIES, &[&quoted]).await?;
    let Some(properties) = property_rows.first() else { return Ok(None) };

    // This is `pg_class.relkind`. Ordinary tables have `r`, and partitioned tables `p`.
    let kind: String = properties.get("kind");
    let non_table_kind = match &*kind {
        "r" | "p" => None,
        "f" => Some("a foreign table"),
        "v" | "m" => Some("a view"),
        _ => Some("not a table"),
    };
    let created_by_untorn = matches!(
        properties.get("comment"),
        Some(super::create::CREATED_COMMENT | untorn_schema::PROVISIONAL_COMMENT)
    );

    let mut columns = HashMap::new();
    for row in sql.query_cached(COLUMNS, &[&quoted]).await? {
        columns.insert(real_name(row.get("name")).to_owned(), CatalogColumn::from_row(&row));
    }

    let mut key_indexes = Vec::new();
    let mut uniques = Vec::new();
    for row in sql.query_cached(INDEXES, &[&quoted]).await? {
        let numbers: Vec<i16> = row.get("numbers");
        if row.get("is_key") {
            key_indexes.push(KeyIndex::from_row(&row));
        }
        uniques.push(numbers.into_iter().collect());
    }

    let mut ancestors = Vec::new();
    for row in sql.query_cached(ANCESTORS, &[&quoted]).await? {
        ancestors.push(table_name(row.get("schema_name"), row.get("name")));
    }

    Ok(Some(CatalogTable {
        columns,
        key_indexes,
        uniques,
        partitioned: kind == "p",
        partition_key: properties.get("partition_key"),
        firing_foreign_keys: properties.get("firing_foreign_keys"),
        non_table_kind,
        unlogged: properties.get("is_unlogged"),
        is_order_sensitive: properties.get("is_order_sensitive"),
        may_suppress_rows: properties.get("may_suppress_rows"),
        ancestors,
        has_citus: properties.get("has_citus"),
        has_check_functions: properties.get("has_check_functions"),
        is_mirrored: properties.get("is_mirrored"),
        created_by_untorn,
        is_owned: properties.get("is_owned"),
        primary_key: properties.get("primary_key"),
        not_valid: properties.get("not_valid"),
    }))
}
