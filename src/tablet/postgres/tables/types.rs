//! Types that are made of something: an enum's labels, a composite's attributes. What the source's type has and the server's lacks
//! has its rows refused, so it is named with the SQL that adds it.

use crate::postgres::{Failure, Sql, Target};
use crate::problem::Problem;
use crate::tablet::postgres::error::tablet_error;
use crate::tablet::postgres::sessions::session::ReplicaSession;
use std::collections::BTreeMap;

/// A type, as one server has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComposedType {
    /// Its name as SQL takes it.
    quoted: String,
    /// It is a composite: one that lacks an attribute takes no value at all.
    composite: bool,
    /// Its labels or attributes in order, each with what an `ALTER TYPE` says to add it.
    parts: Vec<(String, String)>,
}

/// Types by their names without a schema.
pub type Types = BTreeMap<String, ComposedType>;

const MADE: &str = "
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

/// The types of a server that are made of something.
pub(crate) async fn made(sql: &mut Sql) -> Result<Types, Failure> {
    let mut types = Types::new();
    for row in sql.query(MADE, &[]).await? {
        let made = || ComposedType { quoted: row.get(1), composite: row.get(2), parts: Vec::new() };
        types.entry(row.get(0)).or_insert_with(made).parts.push((row.get(3), row.get(4)));
    }
    Ok(types)
}

/// The same, of a server that rows come from.
///
/// # Errors
/// Why it cannot be asked, for people.
pub async fn types(target: &Target) -> Result<Types, String> {
    let failed = |failure: Failure| tablet_error(&failure, &target.label(), target.user()).to_string();
    let mut sql = target.sql().await.map_err(failed)?;
    made(&mut sql).await.map_err(failed)
}

/// What the server's type of a column lacks: what to say, the SQL, and whether no value of it is taken before that is run.
pub(crate) fn lacks(type_name: &str, source: &Types, server: &Types) -> Option<(String, String, bool)> {
    let of = |types: &'_ Types| types.get(type_name).or_else(|| types.get(type_name.strip_prefix('_')?)).cloned();
    let (wanted, held) = (of(source)?, of(server)?);
    let is_missing = |(part, _): &&(String, String)| held.parts.iter().all(|(known, _)| known != part);
    let missing: Vec<&(String, String)> = wanted.parts.iter().filter(is_missing).collect();
    let names: Vec<&str> = missing.iter().map(|(part, _)| part.as_str()).collect();
    let sql: Vec<String> = missing.iter().map(|(_, added)| format!("ALTER TYPE {} {added};", held.quoted)).collect();
    let what = if wanted.composite { "attributes" } else { "labels" };
    let text = format!(
        "type {} lacks {what} that the source has (if it renamed them, rename them here, too), and rows with them are refused: {}",
        held.quoted,
        names.join(", ")
    );
    (!missing.is_empty()).then(|| (text, sql.join("\n"), wanted.composite))
}

pub(crate) fn is_missing_label(failure: &Failure) -> bool {
    failure.origin.routine == "enum_in"
}

impl ReplicaSession {
    /// Gives the problem the SQL that adds the labels that these values have and their enums lack.
    pub(crate) async fn advise_labels(
        &mut self,
        problem: Problem,
        (types, texts): (Vec<String>, Vec<String>),
    ) -> Result<Problem, Failure> {
        let lacks = "SELECT DISTINCT pg_catalog.format('ALTER TYPE %s ADD VALUE %L;', v.type, v.text)
                     FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[])) AS v (type, text)
                     JOIN pg_catalog.pg_type t ON t.oid = pg_catalog.to_regtype(v.type) AND t.typtype = 'e'
                     WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_enum e WHERE e.enumtypid = t.oid AND e.enumlabel = v.text)
                     ORDER BY 1";
        let found = self.query(lacks, &[&types, &texts]).await?;
        let remedy = "the source's type has labels that are missing here (if it renamed them, rename them here, too)";
        Ok(problem.with_remedy(remedy).with_sql(found.iter().map(|row| row.get(0)).collect::<Vec<&str>>().join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_type_lacks_is_named_with_the_sql_that_adds_it() {
        let made = |composite, parts: &[(&str, &str)]| {
            let parts = parts.iter().map(|(part, added)| ((*part).to_owned(), (*added).to_owned())).collect();
            Types::from([("mood".to_owned(), ComposedType { quoted: "public.mood".into(), composite, parts })])
        };
        let (ok, new) = (("ok", "ADD VALUE 'ok'"), ("new", "ADD VALUE 'new' AFTER 'ok'"));
        let (source, server) = (made(false, &[ok, new]), made(false, &[ok]));
        let (text, sql, is_fault) = lacks("_mood", &source, &server).unwrap();
        assert!(text.contains("public.mood lacks labels") && text.ends_with(": new") && !is_fault, "{text}");
        assert_eq!(sql, "ALTER TYPE public.mood ADD VALUE 'new' AFTER 'ok';");
        assert_eq!((lacks("mood", &server, &source), lacks("text", &source, &server)), (None, None));
    }
}
