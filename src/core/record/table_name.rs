//! Table names: `schema.table`, with both parts as their server stores them. A schema is quoted as
//! in SQL only if its name contains a dot or starts with a quote: `"my.app".orders`.

use std::borrow::Cow;

/// Returns the qualified name of a table in a schema. Either part may be `*`.
#[must_use]
pub fn table_name(schema: &str, table: &str) -> String {
    if schema.contains('.') || schema.starts_with('"') {
        format!("\"{}\".{table}", schema.replace('"', "\"\""))
    } else {
        format!("{schema}.{table}")
    }
}

/// Splits a name into schema and table; `None` if it is not qualified.
#[must_use]
pub fn split_table_name(name: &str) -> Option<(Cow<'_, str>, &str)> {
    if let Some(quoted) = name.strip_prefix('"') {
        // A quote within the name is doubled, so the first single quote character ends it.
        let mut quotes = quoted
            .char_indices()
            .filter(|(_, character)| *character == '"')
            .map(|(index, _)| index);
        while let Some(end) = quotes.next() {
            let rest = &quoted[end + 1..];
            if rest.starts_with('"') {
                quotes.next();
            } else if let Some(table) = rest.strip_prefix('.') {
                return Some((Cow::Owned(quoted[..end].replace("\"\"", "\"")), table));
            } else {
                break;
            }
        }
    }
    name.split_once('.').map(|(schema, table)| (Cow::Borrowed(schema), table))
}

/// Whether `requested` refers to the table `name`: either exactly, or with its schema unquoted.
#[must_use]
pub fn matches_table(requested: &str, name: &str) -> bool {
    let is_split = |(schema, table): (Cow<'_, str>, &str)| {
        requested
            .strip_prefix(&*schema)
            .and_then(|rest| rest.strip_prefix('.'))
            .is_some_and(|rest| rest == table)
    };
    requested == name || name.starts_with('"') && split_table_name(name).is_some_and(is_split)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_through_their_parts() {
        let names = [
            ("public", "t", "public.t"),
            ("public", "a.b", "public.a.b"),
            ("public", "\"q\"", "public.\"q\""),
            ("my.app", "t", "\"my.app\".t"),
            ("my.\"app\"", "a.b", "\"my.\"\"app\"\"\".a.b"),
            ("\"", "t", "\"\"\"\".t"),
        ];
        for (schema, table, name) in names {
            assert_eq!(table_name(schema, table), name);
            assert_eq!(split_table_name(name), Some((schema.into(), table)), "{name}");
            assert!(
                matches_table(name, name) && matches_table(&format!("{schema}.{table}"), name),
                "{name}"
            );
        }
        assert!(
            !matches_table("my.app.u", "\"my.app\".t") && !matches_table("public.t", "public.u")
        );
        assert_eq!(split_table_name("t"), None);
        assert_eq!(
            split_table_name("\"odd.t"),
            Some(("\"odd".into(), "t")),
            "from before schemas were quoted"
        );
    }
}
