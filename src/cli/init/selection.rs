//! `--include` and `--exclude`, and the keys of the configuration that they stand for.

use super::InitArgs;
use super::survey::open;
use crate::CommandError;
use crate::administrator::error_at;
use untorn_core::record::table_name;
use untorn_pg_client::Target;
use untorn_schema::Selection;
use untorn_source::postgres::Pattern;

/// Each table, and each schema with an empty name for a table.
const NAMES: &str =
    "SELECT schemaname, tablename FROM pg_tables UNION ALL SELECT nspname, '' FROM pg_namespace";

/// A schema, or some of its tables. Either name may contain one `*`.
#[derive(Clone, Debug)]
pub(super) struct Choice {
    schema: String,
    table: String,
}

/// Splits a name off the beginning of a pattern. It ends at a dot, unless it is quoted as in SQL.
fn split_name(text: &str) -> Option<(String, &str)> {
    let Some(mut rest) = text.strip_prefix('"') else {
        let (name, rest) = text.split_at(text.find('.').unwrap_or(text.len()));
        return Some((name.to_owned(), rest));
    };
    let mut name = String::new();
    loop {
        let (part, after) = rest.split_once('"')?;
        name += part;
        let Some(more) = after.strip_prefix('"') else { return Some((name, after)) };
        name.push('"');
        rest = more;
    }
}

impl Choice {
    /// Parses `SCHEMA` or `SCHEMA.TABLE`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let choice = Self::split(text.trim())
            .ok_or("expected SCHEMA or SCHEMA.TABLE; quote a name that contains a dot")?;
        Pattern::parse(&choice.pattern()).map_err(|what| format!("the pattern {what}"))?;
        Ok(choice)
    }

    fn split(text: &str) -> Option<Self> {
        let (schema, rest) = split_name(text)?;
        let (table, rest) =
            split_name(if rest.is_empty() { "*" } else { rest.strip_prefix('.')? })?;
        rest.is_empty().then_some(Self { schema, table })
    }

    fn matches(&self, schema: &str, table: &str) -> bool {
        Pattern::parse(&self.pattern()).is_ok_and(|pattern| pattern.matches(schema, table))
    }

    /// Returns it as a pattern of the configuration.
    pub(super) fn pattern(&self) -> String {
        table_name(&self.schema, &self.table)
    }
}

/// Returns the schemas whose definitions follow. A table that is left out of such a schema is still
/// created, because views and foreign keys may need it.
pub(super) fn schemas(include: &[Choice], exclude: &[Choice]) -> Selection {
    let mut included: Vec<String> = include.iter().map(|choice| choice.schema.clone()).collect();
    included.sort_unstable();
    included.dedup();
    let whole = exclude.iter().filter(|choice| choice.table == "*");
    Selection {
        include: included,
        exclude: whole.map(|choice| choice.schema.clone()).collect(),
        ..Selection::default()
    }
}

/// Returns the patterns of the command line that match no schema or table of any source.
pub(super) async fn unmatched(
    sources: &[Target],
    args: &InitArgs,
) -> Result<Vec<String>, CommandError> {
    let mut remaining: Vec<&Choice> =
        args.include.iter().chain(&args.exclude).chain(&args.shared).collect();
    for target in sources {
        if remaining.is_empty() {
            break;
        }
        let rows = async { open(target).await?.rows(NAMES).await }.await;
        for row in rows.map_err(|failure| error_at(target, &failure.message))? {
            if let [Some(schema), Some(table)] = &row[..] {
                remaining.retain(|choice| !choice.matches(schema, table));
            }
        }
    }
    Ok(remaining.into_iter().map(Choice::pattern).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_schemas_lose_their_definitions() {
        let texts = ["audit", "old.*", r#""my.app""#, "public.log_*"];
        let choices = texts.map(|text| Choice::parse(text).unwrap());
        assert_eq!(
            choices.each_ref().map(Choice::pattern),
            ["audit.*", "old.*", r#""my.app".*"#, "public.log_*"]
        );
        assert_eq!(schemas(&[], &choices).exclude, ["audit", "old", "my.app"]);
        assert_eq!(schemas(&choices, &[]).include, ["audit", "my.app", "old", "public"]);
        for text in ["a.*b*", "", "a.b.c", r#""a"#, r#""a"b"#] {
            assert!(Choice::parse(text).is_err(), "{text}");
        }
        let quoted = Choice::parse(r#""My Schema"."Se.s""sions""#).unwrap();
        assert_eq!(quoted.pattern(), r#"My Schema.Se.s"sions"#);
    }
}
