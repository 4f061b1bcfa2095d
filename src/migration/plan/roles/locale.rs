//! A database's encoding and locale. Both are fixed when the database is created, so `untorn init`
//! copies them from a source, and later differences can only be reported.

use serde::{Deserialize, Serialize};
use untorn_pg_client::literal;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Locale {
    encoding: String,
    collate: String,
    ctype: String,
    /// As in `pg_database.datlocprovider`: `c` for libc, `i` for ICU, or `b` for builtin.
    provider: String,
    /// The locale of a provider other than libc.
    name: Option<String>,
    /// Additional ICU collation rules.
    rules: Option<String>,
}

/// Returns a canonical name for a locale. The C library accepts several spellings, such as
/// `en_US.UTF-8` and `en_US.utf8`.
fn normalized(locale: &str) -> String {
    if locale == "POSIX" { "c".to_owned() } else { locale.to_lowercase().replace('-', "") }
}

impl Locale {
    /// Whether the database can store every character.
    #[must_use]
    pub fn is_unicode(&self) -> bool {
        self.encoding == "UTF8"
    }

    /// Returns the options with which CREATE DATABASE selects this encoding and locale.
    #[must_use]
    pub fn options_sql(&self) -> String {
        format!("ENCODING {} {}", literal(&self.encoding), self.locale_sql())
    }

    fn locale_sql(&self) -> String {
        let name = literal(self.name.as_deref().unwrap_or_default());
        let mut options = match &*self.provider {
            "i" => format!("LOCALE_PROVIDER icu ICU_LOCALE {name}"),
            "b" => format!("LOCALE_PROVIDER builtin BUILTIN_LOCALE {name}"),
            _ => "LOCALE_PROVIDER libc".to_owned(),
        };
        if let Some(rules) = &self.rules {
            options += &format!(" ICU_RULES {}", literal(rules));
        }
        format!("{options} LC_COLLATE {} LC_CTYPE {}", literal(&self.collate), literal(&self.ctype))
    }

    /// Whether both databases sort and classify text alike. `collate` and `ctype` are compared only
    /// for the libc provider.
    pub(super) fn orders_like(&self, other: &Self) -> bool {
        let name = |locale: &Self| locale.name.as_deref().map(normalized);
        self.provider == other.provider
            && self.rules == other.rules
            && name(self) == name(other)
            && (self.name.is_some()
                || normalized(&self.collate) == normalized(&other.collate)
                    && normalized(&self.ctype) == normalized(&other.ctype))
    }

    /// Compares this replica's database with a source's. Each pair has the property that differs,
    /// and the rest of a sentence with the values and the consequence.
    pub(super) fn differences(&self, source: &Self) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        if self.encoding != source.encoding {
            let consequence = match (&*self.encoding, &*source.encoding) {
                ("SQL_ASCII", _) => {
                    "lengths count bytes there, so a value that fills its column makes that \
                     column text"
                }
                ("UTF8", "SQL_ASCII") => "a value that is not valid UTF-8 stops replication",
                ("UTF8", _) => "text may take more bytes there, and sort differently",
                _ => "a character that the replica cannot store stops replication",
            };
            let cause = format!(
                "is {} at the replica and {} at a source; {consequence}",
                self.encoding, source.encoding
            );
            found.push(("the database's encoding", cause));
        }

        if !self.orders_like(source) {
            let cause = format!(
                "is {} at the replica and {} at a source; sorting, ILIKE, lower() and upper() \
                 may give other results, also in generated columns and unique indexes",
                self.locale_sql(),
                source.locale_sql()
            );
            found.push(("the database's locale", cause));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::Locale;

    #[test]
    fn only_another_spelling_is_no_difference() {
        let libc = |name: &str| Locale {
            encoding: "UTF8".into(),
            collate: name.into(),
            ctype: name.into(),
            provider: "c".into(),
            ..Locale::default()
        };
        assert!(libc("en_US.UTF-8").differences(&libc("en_US.utf8")).is_empty());
        assert!(libc("C").differences(&libc("POSIX")).is_empty());
        let icu = Locale { provider: "i".into(), name: Some("en-US".into()), ..libc("C") };
        for other in [libc("C.utf8"), icu, Locale { encoding: "LATIN1".into(), ..libc("C") }] {
            assert_eq!(libc("C").differences(&other).len(), 1, "{other:?}");
        }
    }
}
