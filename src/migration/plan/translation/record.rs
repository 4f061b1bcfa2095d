//! Records each source's schema at the replica, in `untorn.source_schemas`.
//!
//! With another schema, a source's tables would look as if it had dropped them all and created new
//! ones, perhaps on top of another source's. So a configuration that differs is refused.

use crate::selection::Selection;
use std::collections::BTreeMap;
use untorn_pg_client::{Failure, Sql, literal, own_schema};

/// What the replica's record and a configuration have to do with each other.
#[derive(PartialEq, Eq, Debug)]
pub enum Verdict {
    Recorded,
    /// This statement adds the new sources. It needs the latest form of the schema `untorn`.
    Incomplete(String),
    /// The configuration must be corrected, as the message says.
    Mismatch(String),
}

/// Compares the schemas of a configuration's sources with the replica's record. The replica need not
/// have been migrated.
pub async fn compare(sql: &mut Sql, selection: &Selection) -> Result<Verdict, Failure> {
    let mut recorded = BTreeMap::new();
    if own_schema::has_table(sql, "source_schemas").await? {
        for row in sql.query("SELECT server, schema FROM untorn.source_schemas", &[]).await? {
            recorded.insert(row.try_get("server")?, row.try_get("schema")?);
        }
    }
    let configured: BTreeMap<_, _> = selection.schemas_by_server().collect();
    // This matters only for the first record.
    let is_in_use = !configured.is_empty()
        && recorded.is_empty()
        && (own_schema::has_rows(sql, "progress").await?
            || own_schema::has_rows(sql, "schema_ledger").await?);
    Ok(judge(&configured, &recorded, is_in_use))
}

/// `is_in_use` is whether the replica has been given any schema.
fn judge(
    configured: &BTreeMap<&str, &str>,
    recorded: &BTreeMap<String, String>,
    is_in_use: bool,
) -> Verdict {
    let mismatch = |cause: String| {
        Verdict::Mismatch(format!(
            "{cause}. A source's schema cannot change; correct the configuration, or set up a new \
             replica"
        ))
    };
    if let Some((server, schema)) = recorded.first_key_value()
        && configured.is_empty()
    {
        return mismatch(format!(
            "the replica has the tables of {server} in the schema {schema:?}, but no source is \
             configured with a schema"
        ));
    }

    let mut rows = Vec::new();
    for (server, schema) in configured {
        match recorded.get(*server) {
            Some(known) if known == schema => {}
            Some(known) => {
                return mismatch(format!(
                    "the replica has the tables of {server} in the schema {known:?}, but the \
                     configuration says {schema:?}"
                ));
            }
            None if is_in_use && recorded.is_empty() => {
                return mismatch(format!(
                    "the replica has the sources' tables under their own names, but {server} is \
                     configured with the schema {schema:?}"
                ));
            }
            None => rows.push(format!("({}, {})", literal(server), literal(schema))),
        }
    }
    if rows.is_empty() {
        return Verdict::Recorded;
    }

    let rows = rows.join(", ");
    Verdict::Incomplete(format!(
        "INSERT INTO untorn.source_schemas VALUES {rows} ON CONFLICT DO NOTHING;"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_may_come_and_go_but_not_change_its_schema() {
        let recorded = BTreeMap::from([("a", "x"), ("b", "y")].map(|(k, v)| (k.into(), v.into())));
        let verdict = |configured: &[(&str, &str)], recorded| {
            judge(&configured.iter().copied().collect(), recorded, true)
        };
        assert_eq!(verdict(&[("a", "x")], &recorded), Verdict::Recorded);
        assert!(matches!(verdict(&[("c", "x")], &recorded), Verdict::Incomplete(_)));
        assert!(matches!(verdict(&[("a", "y")], &recorded), Verdict::Mismatch(_)));
        assert!(matches!(verdict(&[], &recorded), Verdict::Mismatch(_)));

        let none = BTreeMap::new();
        assert_eq!(verdict(&[], &none), Verdict::Recorded);
        assert!(matches!(verdict(&[("a", "x")], &none), Verdict::Mismatch(_)));
        assert!(matches!(judge(&[("a", "x")].into(), &none, false), Verdict::Incomplete(_)));
    }
}
