//! Which published tables are replicated, and under which names.
//!
//! `TableRules` holds one server's settings `include`, `exclude`, `rename`, `shared`, `schema` and
//! `exclude_columns`. All patterns match the names at the source. Streams, copies and checks all ask
//! `TableRules::name_of`, so that they agree.

use super::migration_histories::is_migration_history;
use super::type_parts::FIRST_USER_OID;
use async_trait::async_trait;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use untorn_api::source::{LoggedCatalog, SchemaChange, SourceError};
use untorn_capture::excluded_columns::ExcludedColumns;
use untorn_core::coordinator::CopiedRelation;
use untorn_core::coordinator::{DropNote, RelationInfo, RewriteNote};
use untorn_core::naming::{NamingError, SchemaMapping, schema_at_source};
use untorn_core::record::{Column, OpId, TableId, TableSchema, split_table_name, table_name};

/// Why a text is not a [`Pattern`] or a [`Rename`]. Each message continues a sentence that names
/// the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RuleError {
    #[error("is not of the form schema.table")]
    NotATable,
    #[error("is not of the form schema.table -> schema.table")]
    NotARename,
    #[error("has an empty part")]
    EmptyPart,
    #[error("has more than one `*` in a part")]
    SeveralStars,
    #[error("has a `*` on the right where there is none on the left")]
    UnmatchedStar,
}

/// `schema.table`, where a `*` in either part matches anything.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pattern {
    schema: PatternPart,
    table: PatternPart,
}

/// An exact name, or the text before and after a `*`.
#[derive(Clone, PartialEq, Eq, Debug)]
enum PatternPart {
    Exact(String),
    Wildcard(String, String),
}

impl PatternPart {
    fn parse(text: &str) -> Result<Self, RuleError> {
        match text.split_once('*') {
            _ if text.is_empty() => Err(RuleError::EmptyPart),
            None => Ok(Self::Exact(text.to_owned())),
            Some((_, after)) if after.contains('*') => Err(RuleError::SeveralStars),
            Some((before, after)) => Ok(Self::Wildcard(before.to_owned(), after.to_owned())),
        }
    }

    /// Returns the text that the `*` matched, if the name matches.
    fn capture<'a>(&self, name: &'a str) -> Option<&'a str> {
        match self {
            Self::Exact(exact) => (exact == name).then_some(""),
            Self::Wildcard(before, after) => {
                name.strip_prefix(before.as_str())?.strip_suffix(after.as_str())
            }
        }
    }

    /// Returns the name with `star` substituted for the `*`.
    fn substitute(&self, star: &str) -> String {
        match self {
            Self::Exact(exact) => exact.clone(),
            Self::Wildcard(before, after) => format!("{before}{star}{after}"),
        }
    }

    fn has_star(&self) -> bool {
        matches!(self, Self::Wildcard(..))
    }
}

impl fmt::Display for PatternPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.substitute("*"))
    }
}

impl Pattern {
    /// Parses `schema.table`. Names are unquoted, except for a schema whose name contains a dot:
    /// `"my.app".orders`.
    ///
    /// # Errors
    /// The pattern is malformed.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        let (schema, table) = split_table_name(text).ok_or(RuleError::NotATable)?;
        Ok(Self { schema: PatternPart::parse(&schema)?, table: PatternPart::parse(table)? })
    }

    #[must_use]
    pub fn matches(&self, schema: &str, table: &str) -> bool {
        self.schema.capture(schema).is_some() && self.table.capture(table).is_some()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&table_name(&self.schema.to_string(), &self.table.to_string()))
    }
}

/// A rule that renames tables: `shop.* -> public.*`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rename {
    from: Pattern,
    to: Pattern,
}

impl Rename {
    /// Parses `schema.table -> schema.table`. A `*` on the right is replaced with what the `*` in
    /// the same part on the left matched.
    ///
    /// # Errors
    /// The rule is malformed.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        let (from, to) = text.split_once("->").ok_or(RuleError::NotARename)?;
        let from = Pattern::parse(from.trim())?;
        let to = Pattern::parse(to.trim())?;
        let parts = [(&from.schema, &to.schema), (&from.table, &to.table)];
        if parts.iter().any(|(from, to)| to.has_star() && !from.has_star()) {
            return Err(RuleError::UnmatchedStar);
        }
        Ok(Self { from, to })
    }

    /// Returns the new schema and table names, or `None` if the rule does not match.
    fn apply(&self, schema: &str, table: &str) -> Option<(String, String)> {
        let schema = self.from.schema.capture(schema)?;
        let table = self.from.table.capture(table)?;
        Some((self.to.schema.substitute(schema), self.to.table.substitute(table)))
    }
}

impl fmt::Display for Rename {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}", self.from, self.to)
    }
}

/// The rules of one server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TableRules {
    /// Only tables that match one of these are replicated. If empty, all are.
    pub include: Vec<Pattern>,
    /// Tables that match one of these are not replicated, even if they are included.
    pub exclude: Vec<Pattern>,
    /// The first matching rule determines the table's name on the replica.
    pub rename: Vec<Rename>,
    /// Tables that several servers have, but that are replicated from only one. The flag is true if
    /// that is this server. The first match applies.
    pub shared: Vec<(Pattern, bool)>,
    /// The replica's schemas for the tables that no `rename` rule matches, and for types.
    pub schemas: SchemaMapping,
    /// `None` if all columns are replicated.
    pub excluded_columns: Option<ExcludedColumns>,
}

/// untorn's bookkeeping tables in a replica's `untorn` schema. They describe that replica's
/// progress, and would be wrong on another replica.
const INTERNAL_TABLES: [&str; 34] = [
    "progress",
    "layouts",
    "key_overlaps",
    "missing_rows",
    "comparisons",
    "backfills",
    "writers",
    "sharded",
    "relations",
    "unlogged",
    "skipped",
    "displaced_rows",
    "shared_keys",
    "merged_tables",
    "sequences",
    "schema_ledger",
    "role_ledger",
    "promotion",
    "missing",
    "missing_sources",
    "dump_roles",
    "cron_job",
    "direction",
    "locked_out",
    "refreshed_views",
    "key_holders",
    "former_sequences",
    "acknowledged_gaps",
    "logins",
    "pause",
    "source_schemas",
    "excluded_columns",
    "examined_tables",
    "prepared_columns",
];

/// Whether a table exists only while pg_repack rebuilds another, whose OID is in its name.
fn is_repack_table(schema: &str, table: &str) -> bool {
    let oid = table.strip_prefix("log_").or_else(|| table.strip_prefix("table_"));
    schema == "repack" && oid.and_then(|oid| oid.parse().ok()) >= Some(FIRST_USER_OID)
}

impl TableRules {
    /// Returns a table's name on the replica as `schema.table`, or `None` if it is not replicated.
    #[must_use]
    pub fn name_of(&self, schema: &str, table: &str) -> Option<String> {
        // A reading of the publication reports the error, and stops replication.
        if !self.selects(schema, table) || self.schemas.check_length(schema).is_err() {
            return None;
        }
        let renamed = self.rename.iter().find_map(|rename| rename.apply(schema, table));
        let (schema, table) =
            renamed.unwrap_or_else(|| (self.schemas.own_schema(schema), table.to_owned()));
        Some(table_name(&schema, &table))
    }

    /// Whether [`Self::name_of`] may return this name for some table.
    #[must_use]
    pub fn may_give_name(&self, name: &str) -> bool {
        let Some((schema, table)) = split_table_name(name) else { return true };
        let at_source = match &self.schemas.base {
            Some(base) => schema_at_source(base, &schema),
            None => Some(&*schema),
        };
        at_source.is_some_and(|schema| self.selects(schema, table))
            || self.rename.iter().any(|rename| rename.to.matches(&schema, table))
    }

    /// Checks that a table is either left out on purpose, or can have its name on the replica.
    ///
    /// # Errors
    /// The name of its schema would be too long.
    pub fn check_name(&self, schema: &str, table: &str) -> Result<(), NamingError> {
        if self.selects(schema, table) { self.schemas.check_length(schema) } else { Ok(()) }
    }

    /// Gives a column the type that stores its values on the replica.
    pub(super) fn translate_column(&self, column: &mut Column) {
        if let Some(stored) = self.schemas.stored_type(&column.type_name) {
            stored.clone_into(&mut column.type_name);
        }
    }

    /// Whether the configuration asks for a table's rows from this server.
    fn selects(&self, schema: &str, table: &str) -> bool {
        // These tables are never replicated, whatever the configuration says.
        let is_internal = INTERNAL_TABLES.contains(&table) || table.starts_with("missing_");
        if schema == "untorn" && is_internal || is_repack_table(schema, table) {
            return false;
        }

        let matches_any =
            |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.matches(schema, table));
        if (!self.include.is_empty() && !matches_any(&self.include)) || matches_any(&self.exclude) {
            return false;
        }
        let shared = self.shared.iter().find(|(pattern, _)| pattern.matches(schema, table));
        shared.is_none_or(|(_, is_own)| *is_own)
    }

    /// Returns the rules that match none of these tables and are probably misspelled, each with its
    /// configuration key.
    #[must_use]
    pub fn unused(&self, tables: &[(&str, &str)]) -> Vec<(&'static str, String)> {
        let used =
            |pattern: &Pattern| tables.iter().any(|(schema, table)| pattern.matches(schema, table));
        let mut unused = Vec::new();
        for (key, patterns) in [("include", &self.include), ("exclude", &self.exclude)] {
            for pattern in patterns {
                if !used(pattern) {
                    unused.push((key, pattern.to_string()));
                }
            }
        }
        for (pattern, is_own) in &self.shared {
            // A shared table needs to exist only on the server that provides it. `init` names
            // migration histories before they exist.
            if *is_own && !used(pattern) && !is_migration_history(&pattern.to_string()) {
                unused.push(("source.shared", pattern.to_string()));
            }
        }
        for rename in &self.rename {
            if !used(&rename.from) {
                unused.push(("rename", rename.to_string()));
            }
        }
        unused
    }
}

/// Wraps the transaction log's catalog, which knows tables by their names on the replica. `table`
/// translates the source's name, and all other calls are passed through.
pub struct RenamingCatalog {
    pub catalog: Arc<dyn LoggedCatalog>,
    pub rules: Arc<TableRules>,
}

impl RenamingCatalog {
    /// Returns a table's name and columns as the replica has them.
    fn translate(&self, name: &str, mut columns: Vec<Column>) -> (String, Vec<Column>) {
        let (schema, table) = split_table_name(name).unwrap_or_else(|| ("".into(), name));
        for column in &mut columns {
            self.rules.translate_column(column);
        }
        (self.rules.name_of(&schema, table).unwrap_or_else(|| name.to_owned()), columns)
    }
}

#[async_trait]
impl LoggedCatalog for RenamingCatalog {
    async fn schema_changing(&self) -> Result<(), SourceError> {
        self.catalog.schema_changing().await
    }

    async fn schema_changed(
        &self,
        changes: &[SchemaChange],
        is_changing: bool,
        are_visible: bool,
    ) -> Result<bool, SourceError> {
        self.catalog.schema_changed(changes, is_changing, are_visible).await
    }

    async fn tables_noted(&self) {
        self.catalog.tables_noted().await;
    }

    fn follows_schema(&self) -> bool {
        self.catalog.follows_schema()
    }

    async fn dropped_columns(&self, notes: &[DropNote]) -> Result<(), SourceError> {
        self.catalog.dropped_columns(notes).await
    }

    async fn truncated(&self, tables: &[TableId]) -> Result<(), SourceError> {
        self.catalog.truncated(tables).await
    }

    async fn rewritten(
        &self,
        relations: &BTreeSet<RewriteNote>,
        is_committed: bool,
    ) -> Result<(), SourceError> {
        self.catalog.rewritten(relations, is_committed).await
    }

    async fn lost_partitions(&self, roots: &BTreeSet<RewriteNote>) -> Result<(), SourceError> {
        self.catalog.lost_partitions(roots).await
    }

    async fn refresh(&self) {
        self.catalog.refresh().await;
    }

    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        relation_info: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError> {
        let (name, columns) = self.translate(name, columns);
        self.catalog.table(&name, columns, relation_info).await
    }

    async fn copied_table(
        &self,
        name: &str,
        columns: Vec<Column>,
        copied: CopiedRelation,
    ) -> Result<TableSchema, SourceError> {
        let (name, columns) = self.translate(name, columns);
        self.catalog.copied_table(&name, columns, copied).await
    }

    async fn leave_out(
        &self,
        table: &str,
        end: Option<OpId>,
        cause: (&untorn_core::problem::Problem, bool),
    ) -> Result<(), SourceError> {
        // A layout already has its table's name on the replica.
        self.catalog.leave_out(table, end, cause).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(include: &[&str], exclude: &[&str], rename: &[&str]) -> TableRules {
        let patterns =
            |texts: &[&str]| texts.iter().map(|text| Pattern::parse(text).unwrap()).collect();
        let rename = rename.iter().map(|text| Rename::parse(text).unwrap()).collect();
        TableRules {
            include: patterns(include),
            exclude: patterns(exclude),
            rename,
            ..TableRules::default()
        }
    }

    #[test]
    fn the_rules_tell_which_names_a_server_can_have() {
        let mut rules = rules(&[], &["public.secret"], &["old.* -> new.*"]);
        rules.schemas.base = Some("shop".into());
        for (schema, table) in [("public", "a"), ("audit", "a"), ("old", "a")] {
            assert!(rules.may_give_name(&rules.name_of(schema, table).unwrap()), "{schema}");
        }
        for name in ["bank.a", "public.a", "shop.secret", "shopping.a"] {
            assert!(!rules.may_give_name(name), "{name}");
        }
    }

    #[test]
    fn without_rules_a_table_keeps_its_name() {
        assert_eq!(TableRules::default().name_of("Odd", "Tische").as_deref(), Some("Odd.Tische"));
        assert_eq!(
            TableRules::default().name_of("untorn", "progress"),
            None,
            "another replica's internal table"
        );
        assert_eq!(TableRules::default().name_of("untorn", "relations"), None);
    }

    #[test]
    fn a_schema_name_with_a_dot_is_quoted() {
        let rules =
            rules(&["\"my.*\".*"], &["\"my.app\".secret"], &["\"my.app\".* -> \"my.new\".*"]);
        assert_eq!(rules.name_of("my.app", "t").as_deref(), Some("\"my.new\".t"));
        assert_eq!((rules.name_of("my.app", "secret"), rules.name_of("my", "app.t")), (None, None));
        assert_eq!(rules.unused(&[])[1].1, "\"my.app\".secret");
    }

    #[test]
    fn what_is_excluded_is_not_included() {
        let rules = rules(&["public.*", "shop.orders"], &["*.tmp_*", "public.secret"], &[]);
        let replicated = |schema, table| rules.name_of(schema, table).is_some();
        assert!(replicated("public", "a") && replicated("shop", "orders"));
        for (schema, table) in
            [("shop", "other"), ("public", "tmp_1"), ("public", "secret"), ("publi", "a")]
        {
            assert!(!replicated(schema, table), "{schema}.{table}");
        }
        let tables = [("public", "a"), ("public", "secret")];
        assert_eq!(
            rules.unused(&tables),
            [("include", "shop.orders".into()), ("exclude", "*.tmp_*".into())]
        );
    }

    #[test]
    fn the_first_matching_rename_wins() {
        let rules = rules(
            &[],
            &[],
            &["shop.kunden -> public.customers", "shop.* -> public.*", "t_*.x -> t.x_a"],
        );
        let name = |schema, table| rules.name_of(schema, table).unwrap();
        assert_eq!(name("shop", "kunden"), "public.customers");
        assert_eq!(name("shop", "waren"), "public.waren");
        assert_eq!(name("t_7", "x"), "t.x_a");
        assert_eq!(name("public", "kunden"), "public.kunden");
        let unused = rules.unused(&[("shop", "kunden")]);
        assert_eq!(unused, [("rename", "t_*.x -> t.x_a".into())]);
    }

    #[test]
    fn patterns_match_the_sources_names_whatever_the_replicas_are() {
        let schemas = SchemaMapping { base: Some("shop".into()), ..SchemaMapping::default() };
        let rules = TableRules { schemas, ..rules(&[], &["public.secret", "x*y.*"], &[]) };
        assert_eq!(rules.name_of("public", "a").as_deref(), Some("shop.a"));
        assert_eq!(rules.name_of("my.audit", "a").as_deref(), Some("\"shop_my.audit\".a"));
        assert_eq!(rules.name_of("public", "secret"), None);

        let long = "x".repeat(60);
        assert_eq!(rules.name_of(&long, "a"), None);
        assert!(rules.check_name(&long, "a").is_err());
        assert!(rules.check_name(&format!("{long}y"), "a").is_ok());
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for bad in ["accounts", "public.", ".a", "public.a*b*"] {
            assert!(Pattern::parse(bad).is_err(), "{bad}");
        }
        for bad in ["public.a", "public.a -> b", "public.a -> shop.*", "public.a -> *.a"] {
            assert!(Rename::parse(bad).is_err(), "{bad}");
        }
    }
}
