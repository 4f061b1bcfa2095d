//! Copies the settings of a database and of its roles (`ALTER … SET`). A value may be a secret, so
//! only its digest is stored. `untorn init` copies all settings. The daemon follows those that
//! belong to an application, such as `app.tenant`, because policies read them.
//!
//! A view runs under its reader's settings. So a source's server-wide [`Settings`] count as its
//! database's, where the replica's server has other values.

use super::plan::Planner;
use super::{Change, Fact, PUBLIC, Roles};
use crate::settings::{Settings, is_custom};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_pg_client::settings::digest;
use untorn_pg_client::{Failure, Sql, literal, quote};

pub(super) const QUERY: &str = include_str!("settings.sql");

/// The values of the sources' settings, by their digests.
#[derive(Default)]
pub struct SettingValues(BTreeMap<String, String>);

impl SettingValues {
    /// Adds the values of one source.
    pub async fn read(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        for row in sql.query(QUERY, &[]).await? {
            self.0.insert(row.try_get("digest")?, row.try_get("value")?);
        }
        let settings = Settings::read(sql).await?;
        for (_, value) in settings.for_readers() {
            self.0.insert(digest(value), value.clone());
        }
        for (digest, value) in settings.server_wide_values {
            self.0.insert(digest, value.0);
        }
        Ok(())
    }

    /// Returns the statement that gives a setting the value with this digest, or `None` if no such
    /// value was read. `altered` is the result of `alter_sql`.
    pub(super) fn set_sql(&self, altered: &str, name: &str, digest: &str) -> Option<String> {
        let value = literal(self.0.get(digest)?);
        if name != "search_path" {
            return Some(format!("{altered} SET {} = {value};", quote(name)));
        }
        // `search_path` is a list, and the server would take a literal as a single element. So the
        // value is set in the session for a moment, and stored with `FROM CURRENT`.
        let block = format!(
            "DECLARE former pg_catalog.text := pg_catalog.current_setting('{name}');
             BEGIN
                PERFORM pg_catalog.set_config('{name}', {value}, true);
                {altered} SET {name} FROM CURRENT;
                PERFORM pg_catalog.set_config('{name}', former, true);
             END"
        );
        Some(format!("DO {};", literal(&block)))
    }
}

impl Planner {
    /// Returns the names of the applications' own settings that the sources have.
    pub(super) fn custom_settings(&self) -> BTreeSet<&String> {
        let mut names = BTreeSet::new();
        for source in &self.sources {
            for fact in &source.facts {
                if let Fact::Setting { role, name, .. } = fact
                    && (role == PUBLIC || source.is_ordinary(role))
                    && is_custom(name)
                    && source.user_settings.contains(name)
                {
                    names.insert(name);
                }
            }
            names.extend(source.settings.server_wide.keys());
        }
        names
    }

    /// Returns the request with which `untorn.change_role` changes an application's own setting, or
    /// `None` for any other change.
    pub(super) fn setting_request(&self, change: &Change) -> Option<String> {
        match change {
            Change::Grant(Fact::Setting { name, digest, .. }) if is_custom(name) => {
                let value = self.sources.iter().find_map(|it| {
                    it.custom_values
                        .get(digest)
                        .or_else(|| it.settings.server_wide_values.get(digest))
                })?;
                Some(format!("SET {}", json!({ "name": name, "value": value.0 })))
            }
            Change::Revoke(Fact::Setting { name, .. }) if is_custom(name) => {
                Some(format!("RESET {}", json!({ "name": name })))
            }
            _ => None,
        }
    }

    /// Returns the lowercase names of the settings that a login gets with another value than at
    /// some source, unless the replica's administrator has chosen that value. `usable` has the
    /// logins and their groups.
    pub(super) fn differing_settings(&self, usable: &BTreeSet<String>) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for source in &self.sources {
            let has_users = usable.iter().any(|role| source.is_ordinary(role));
            let is_used = |role: &str| {
                if role == PUBLIC {
                    has_users
                } else {
                    source.is_ordinary(role) && self.replica.can_log_in(role)
                }
            };
            if source.is_unrelated {
                for (role, name) in source.settings_left_out() {
                    if is_used(role) && !self.replica_has_setting(role, name) {
                        names.insert(name.to_lowercase());
                    }
                }
                continue;
            }

            let missing = source.facts.difference(&self.replica.facts);
            for fact in missing.chain(self.ledger.followed.difference(&source.facts)) {
                let Fact::Setting { role, name, .. } = fact else { continue };
                if is_used(role) && self.is_changeable(fact) && !self.is_overridden(fact) {
                    names.insert(name.to_lowercase());
                }
            }
        }
        names
    }

    /// Whether a role's sessions at the replica get any value for a setting.
    fn replica_has_setting(&self, role: &str, name: &str) -> bool {
        self.replica.setting(role, name).is_some()
            || self.replica.setting(PUBLIC, name).is_some()
            || self.replica_settings.server_wide.contains_key(name)
    }
}

impl Roles {
    /// Returns the roles and names of the settings that do not follow from an unrelated source.
    fn settings_left_out(&self) -> impl Iterator<Item = (&str, &str)> {
        let stored =
            self.withheld_settings.iter().map(|(role, name)| (role.as_str(), name.as_str()));
        stored.chain(self.settings.withheld.iter().map(|name| (PUBLIC, name.as_str())))
    }
}

/// Returns a source's roles, with facts for the server-wide settings that the replica's database
/// needs. `at_replica` are the settings that its sessions get.
pub(super) fn with_server_wide(
    source: &Arc<Roles>,
    replica: &Roles,
    at_replica: &Settings,
) -> Arc<Roles> {
    let built_in = source
        .settings
        .for_readers()
        .map(|(name, value)| (name, digest(value), source.settings.differs_from(at_replica, name)));
    let custom = source.settings.server_wide.iter().map(|(name, digest)| {
        (name, digest.clone(), at_replica.server_wide.get(name) != Some(digest))
    });

    let mut extended = Arc::clone(source);
    for (name, digest, differs) in built_in.chain(custom) {
        let is_needed = differs || replica.setting(PUBLIC, name).is_some();
        if is_needed && source.setting(PUBLIC, name).is_none() {
            let fact = Fact::Setting { role: PUBLIC.into(), name: name.clone(), digest };
            Arc::make_mut(&mut extended).facts.insert(fact);
        }
    }
    extended
}

/// Returns the beginning of a statement that changes a role's settings in one database only.
pub(super) fn alter_sql(role: &str, database: &str) -> String {
    if role == PUBLIC {
        format!("ALTER DATABASE {}", quote(database))
    } else {
        format!("ALTER ROLE {role} IN DATABASE {}", quote(database))
    }
}
