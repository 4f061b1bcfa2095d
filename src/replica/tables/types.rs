//! Enum and composite types. If the server's type lacks a label or attribute that the source's type
//! has, rows are refused, so the difference is reported with the SQL that adds it.

use crate::error::tablet_error;
use crate::sessions::session::ReplicaSession;
use std::collections::BTreeMap;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Finding, Sql, Target};

/// An enum or composite type as one server defines it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComposedType {
    /// The quoted, schema-qualified name.
    quoted: String,
    /// Whether it is a composite type, which accepts no value at all while it lacks an attribute.
    composite: bool,
    /// The labels or attributes in order, each with the `ALTER TYPE` action that adds it.
    members: Vec<(String, String)>,
}

/// Types, keyed by unqualified name.
pub type Types = BTreeMap<String, ComposedType>;

const COMPOSED_TYPES: &str = "
    SELECT t.typname::text, pg_catalog.format('%I.%I', n.nspname, t.typname), p.composite, p.part, p.added
    FROM (SELECT enumtypid AS type, false AS composite, enumsortorder::float8 AS place, enumlabel::text AS part,
                 pg_catalog.format('ADD VALUE %L', enumlabel) || coalesce(
                     pg_catalog.format(' AFTER %L', pg_catalog.lag(enumlabel) OVER labels),
                     pg_catalog.format(' BEFORE %L', pg_catalog.lead(enumlabel) OVER labels), '') AS added
          FROM pg_catalog.pg_enum WINDOW labels AS (PARTITION BY enumtypid ORDER BY enumsortorder)
          UNION ALL
          SELECT c.reltype, true, a.attnum, a.attname::text,
                 pg_catalog.format('ADD ATTRIBUTE %I %s', a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod))
          FROM pg_catalog.pg_class c JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid
          WHERE c.relkind = 'c' AND a.attnum > 0 AND NOT a.attisdropped) AS p
    JOIN pg_catalog.pg_type t ON t.oid = p.type JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace
    ORDER BY t.oid, p.place";

/// Reads a server's enum and composite types.
pub(crate) async fn read_types(sql: &mut Sql) -> Result<Types, Failure> {
    let mut types = Types::new();
    for row in sql.query(COMPOSED_TYPES, &[]).await? {
        let new_type =
            || ComposedType { quoted: row.get(1), composite: row.get(2), members: Vec::new() };
        types.entry(row.get(0)).or_insert_with(new_type).members.push((row.get(3), row.get(4)));
    }
    Ok(types)
}

/// Connects to a source server and reads its enum and composite types.
///
/// # Errors
/// A human-readable message if the server cannot be queried.
pub async fn types(target: &Target) -> Result<Types, String> {
    let failed =
        |failure: Failure| tablet_error(&failure, &target.label(), target.user()).to_string();
    let mut sql = target.sql().await.map_err(failed)?;
    read_types(&mut sql).await.map_err(failed)
}

/// Reports what the server's version of a type lacks. It is an error if all values are refused
/// until that is fixed.
pub(crate) fn missing_members(type_name: &str, source: &Types, server: &Types) -> Option<Finding> {
    let find = |types: &'_ Types| {
        types.get(type_name).or_else(|| types.get(type_name.strip_prefix('_')?)).cloned()
    };
    let expected = find(source)?;
    let actual = find(server)?;
    let is_missing =
        |(member, _): &&(String, String)| actual.members.iter().all(|(known, _)| known != member);
    let missing: Vec<&(String, String)> = expected.members.iter().filter(is_missing).collect();
    let names: Vec<&str> = missing.iter().map(|(member, _)| member.as_str()).collect();
    let sql: Vec<String> =
        missing.iter().map(|(_, added)| format!("ALTER TYPE {} {added};", actual.quoted)).collect();
    let kind = if expected.composite { "attributes" } else { "labels" };
    let text = format!(
        "type {} lacks {kind} that the source has (if it renamed them, rename them here, too), \
         and rows with them are rejected: {}",
        actual.quoted,
        names.join(", ")
    );
    (!missing.is_empty()).then(|| Finding {
        is_error: expected.composite,
        text,
        sql: sql.join("\n"),
    })
}

/// Values in text form, and the type of each, as two parallel arrays.
#[derive(Debug)]
pub(crate) struct TypedValues {
    types: Vec<String>,
    texts: Vec<String>,
}

impl FromIterator<(String, String)> for TypedValues {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(values: I) -> Self {
        let (types, texts) = values.into_iter().unzip();
        Self { types, texts }
    }
}

pub(crate) fn is_missing_label(failure: &Failure) -> bool {
    failure.origin.routine == "enum_in"
}

impl ReplicaSession {
    /// Adds to the problem the SQL that adds those of these values that their enum types lack as
    /// labels.
    pub(crate) async fn advise_labels(
        &mut self,
        problem: Problem,
        TypedValues { types, texts }: TypedValues,
    ) -> Result<Problem, Failure> {
        let query = "SELECT DISTINCT pg_catalog.format('ALTER TYPE %s ADD VALUE %L;', v.type, v.text)
                     FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[])) AS v (type, text)
                     JOIN pg_catalog.pg_type t ON t.oid = pg_catalog.to_regtype(v.type) AND t.typtype = 'e'
                     WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_enum e WHERE e.enumtypid = t.oid AND e.enumlabel = v.text)
                     ORDER BY 1";
        let found = self.query(query, &[&types, &texts]).await?;
        let remedy = "the source's type has labels that are missing here (if it renamed them, \
                      rename them here, too)";
        Ok(problem
            .with_remedy(remedy)
            .with_sql(found.iter().map(|row| row.get(0)).collect::<Vec<&str>>().join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_members_are_reported_with_the_sql_that_adds_them() {
        let mood_type = |composite, members: &[(&str, &str)]| {
            let members = members
                .iter()
                .map(|(part, added)| ((*part).to_owned(), (*added).to_owned()))
                .collect();
            Types::from([(
                "mood".to_owned(),
                ComposedType { quoted: "public.mood".into(), composite, members },
            )])
        };
        let (ok, new) = (("ok", "ADD VALUE 'ok'"), ("new", "ADD VALUE 'new' AFTER 'ok'"));
        let source = mood_type(false, &[ok, new]);
        let server = mood_type(false, &[ok]);
        let Finding { is_error, text, sql } = missing_members("_mood", &source, &server).unwrap();
        assert!(
            text.contains("public.mood lacks labels") && text.ends_with(": new") && !is_error,
            "{text}"
        );
        assert_eq!(sql, "ALTER TYPE public.mood ADD VALUE 'new' AFTER 'ok';");
        assert!(missing_members("mood", &server, &source).is_none());
        assert!(missing_members("text", &source, &server).is_none());
    }
}
