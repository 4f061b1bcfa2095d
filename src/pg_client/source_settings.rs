//! Switches a replica's session to a source's settings, for the statements that evaluate that
//! source's expressions (rule "source's settings").
//!
//! A generated column, an index or a check can depend on settings such as `TimeZone`. untorn
//! compares values by their text, so its sessions otherwise keep the fixed [`crate::settings`]. A
//! statement therefore either writes to a table or prints values, and never does both.

use crate::settings::fixed;
use crate::{Failure, Sql, literal};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use untorn_core::naming::lexer::{paths, tokenize};
use untorn_core::naming::schema_at_source;

/// The settings that change how values are printed. A server reads the fixed forms correctly under
/// any values of these.
const FORMATS: [&str; 5] =
    ["DateStyle", "IntervalStyle", "TimeZone", "bytea_output", "extra_float_digits"];

/// The settings under which a server would misread values or statements. Rows are always written
/// under their fixed values.
pub const FOR_INPUT: [&str; 4] =
    ["array_nulls", "lc_monetary", "standard_conforming_strings", "xmloption"];

pub const TEXT_SEARCH: &str = "default_text_search_config";

/// Whether `value` is the name of a text search configuration that the session may use.
const IS_CONFIGURATION: &str = "EXISTS (SELECT FROM pg_catalog.pg_ts_config
    JOIN pg_catalog.pg_namespace n ON n.oid = cfgnamespace
    WHERE ARRAY[nspname, cfgname]::pg_catalog.text[] = pg_catalog.parse_ident(value)
        AND pg_catalog.has_schema_privilege(n.oid, 'USAGE'))";

/// Values by the names of their settings, as `pg_settings` spells them.
pub type Values = BTreeMap<String, String>;

/// What a statement does, which decides how many of the source's settings it can have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Work {
    /// It writes rows or changes a definition, in a transaction.
    Write,
    /// Like `Write`, but it also converts values between types, and so needs the fixed formats.
    Convert,
    /// Like `Write`, outside a transaction.
    BuildConcurrently,
    /// It refreshes a materialized view, which reads no value from untorn.
    Refresh,
}

impl Work {
    const ALL: [Self; 4] = [Self::Write, Self::Convert, Self::BuildConcurrently, Self::Refresh];

    fn allows(self, setting: &str) -> bool {
        match self {
            Self::Write | Self::BuildConcurrently => !FOR_INPUT.contains(&setting),
            Self::Convert => !FOR_INPUT.contains(&setting) && !FORMATS.contains(&setting),
            Self::Refresh => true,
        }
    }
}

/// The statements that precede and follow some [`Work`]. They return no rows, and are empty if no
/// setting has to change. A rollback also undoes `enter`.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct Switch {
    pub enter: String,
    pub leave: String,
    /// Whether values may be printed in another form between the two.
    pub changes_formats: bool,
}

/// A setting and its value. `None` stands for the default of the session's database.
type Assignment<'a> = (&'a str, Option<&'a str>);

impl Switch {
    fn new(assignments: &[Assignment<'_>], work: Work) -> Self {
        let mut entered = Vec::new();
        let mut left = Vec::new();
        for &(name, value) in assignments {
            if work.allows(name) && !value.is_some_and(|value| is_like_fixed(name, value)) {
                entered.push((name, value));
                left.push((name, fixed(name)));
            }
        }
        let is_local = work != Work::BuildConcurrently;
        Self {
            changes_formats: entered.iter().any(|(name, _)| FORMATS.contains(name)),
            enter: assign_sql(&entered, is_local),
            leave: assign_sql(&left, is_local),
        }
    }

    /// Returns one message that runs these statements under the source's settings.
    #[must_use]
    pub fn around(&self, statements: &str) -> String {
        format!("{};\n{statements}\n;{}", self.enter, self.leave)
    }
}

/// Whether a setting has a fixed value, and this one has the same effect.
#[must_use]
pub fn is_like_fixed(name: &str, value: &str) -> bool {
    match name {
        "TimeZone" => matches!(value, "UTC" | "Etc/UTC"),
        // Every positive number selects the shortest exact form.
        "extra_float_digits" => matches!(value, "1" | "2" | "3"),
        // American amounts of money have the same form as those of the locale C.
        "lc_monetary" => matches!(value.split('.').next(), Some("C" | "POSIX" | "en_US")),
        _ => fixed(name) == Some(value),
    }
}

/// Whether a setting names an object that a migration has to create first.
fn names_own_object((name, value): Assignment<'_>) -> bool {
    name == TEXT_SEARCH && value.is_some_and(|value| !value.starts_with("pg_catalog."))
}

/// Returns the statement that makes these assignments. It skips a value that is set already,
/// because setting some takes a lookup in the file system.
fn assign_sql(assignments: &[Assignment<'_>], is_local: bool) -> String {
    if assignments.is_empty() {
        return String::new();
    }
    let mut rows = Vec::new();
    let mut skipped = "pg_catalog.current_setting(name, true) = value".to_owned();
    for &(name, value) in assignments {
        let value_sql = value.map_or_else(|| "NULL".to_owned(), literal);
        rows.push(format!("({}, {value_sql})", literal(name)));
        if names_own_object((name, value)) {
            skipped += &format!(
                " OR CASE WHEN name = '{TEXT_SEARCH}' THEN NOT {IS_CONFIGURATION} ELSE false END"
            );
        }
    }
    format!(
        "SELECT FROM (VALUES {}) AS setting (name, value) WHERE CASE WHEN {skipped} THEN false
         ELSE pg_catalog.set_config(name, value, {is_local}) IS NULL END",
        rows.join(", ")
    )
}

/// The switches to one source's settings.
struct Profile(BTreeMap<Work, Arc<Switch>>);

impl Profile {
    fn new(assignments: &[Assignment<'_>]) -> Self {
        Self(Work::ALL.map(|work| (work, Arc::new(Switch::new(assignments, work)))).into())
    }
}

/// Where a source's settings are unknown, those of the replica's database take their place.
static DEFAULTS: LazyLock<Profile> = LazyLock::new(|| {
    Profile::new(&Vec::from_iter(FORMATS.iter().chain(&FOR_INPUT).map(|name| (*name, None))))
});

/// The settings of a replica's sources, by the base of their schemas if they have schemas of their
/// own. Clones share them, so a change reaches the sessions that are open.
#[derive(Clone, Default)]
pub struct SourceSettings(Arc<Mutex<BTreeMap<Option<String>, Profile>>>);

impl SourceSettings {
    /// Replaces the settings. The server must accept each value: see [`rejected`].
    pub fn replace(&self, by_base: &BTreeMap<Option<String>, Values>) {
        let mut profiles = BTreeMap::new();
        for (base, values) in by_base {
            let assignments = values.iter().map(|(name, value)| (&**name, Some(&**value)));
            profiles.insert(base.clone(), Profile::new(&Vec::from_iter(assignments)));
        }
        *self.0.lock() = profiles;
    }

    /// Returns the switch for work on the object of this qualified name.
    pub(crate) fn switch(&self, object: &str, work: Work) -> Arc<Switch> {
        let profiles = self.0.lock();
        let of_own_schemas = || {
            let tokens = tokenize(object);
            let path = paths(&tokens).into_iter().find(|path| path.names.len() > 1)?;
            let has_schema = |base: &str| schema_at_source(base, &path.names[0]).is_some();
            let found = profiles.iter().rfind(|(base, _)| base.as_deref().is_some_and(has_schema));
            found.map(|(_, profile)| profile)
        };
        let profile = profiles.get(&None).or_else(of_own_schemas).unwrap_or(&DEFAULTS);
        profile.0.get(&work).cloned().unwrap_or_default()
    }
}

/// Tries these pairs of a name and a value, and returns the server's reason for each that it
/// rejects, such as a locale that it lacks. The session must be in no transaction.
pub async fn rejected<'a>(
    sql: &Sql,
    settings: BTreeSet<(&'a str, &'a str)>,
) -> Result<BTreeMap<(&'a str, &'a str), String>, Failure> {
    let mut attempts = Vec::new();
    for (name, value) in settings {
        let statement = assign_sql(&[(name, Some(value))], true);
        attempts.push(async move { ((name, value), sql.shared_text(&statement).await) });
    }

    let mut reasons = BTreeMap::new();
    for (setting, result) in join_all(attempts).await {
        let Err(failure) = result else { continue };
        // These classes are a bad value, a missing privilege and a setting that cannot be changed.
        if !["22", "42", "55P02", "0A"].iter().any(|class| failure.code.starts_with(class)) {
            return Err(failure);
        }
        reasons.insert(setting, failure.message);
    }
    Ok(reasons)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(name: &str) -> Values {
        [("TimeZone", name), ("lc_monetary", "de_DE")].map(|(k, v)| (k.into(), v.into())).into()
    }

    #[test]
    fn an_object_gets_the_settings_of_its_source_that_its_work_allows() {
        let settings = SourceSettings::default();
        let by_base = [(Some("a".into()), zone("Asia/Tokyo")), (Some("b".into()), zone("UTC"))];
        settings.replace(&by_base.into());

        let write = settings.switch(r#""a_audit"."t""#, Work::Write);
        assert!(write.changes_formats && !write.enter.contains("de_DE"));
        assert!(write.enter.contains("Asia/Tokyo") && write.leave.contains("'UTC'"));
        assert!(settings.switch("a.t", Work::Refresh).enter.contains("de_DE"));
        assert_eq!(*settings.switch("a.t", Work::Convert), Switch::default());
        assert_eq!(*settings.switch("b.t", Work::Write), Switch::default());
        assert!(settings.switch("c.t", Work::Write).enter.contains("('TimeZone', NULL)"));
    }
}
