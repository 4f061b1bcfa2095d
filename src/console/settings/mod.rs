//! A session's settings. Changes share the fate of their transaction.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod known;
pub mod read;

pub use known::SERVER_VERSION;

use super::error::{Result, SqlError};
use super::values::{Style, Zone};
use crate::limits::{CONSOLE_SETTING_BYTES_MAX, CONSOLE_SETTINGS_MAX};
use known::{MESSAGE_LEVELS, SETTINGS};
use std::collections::BTreeMap;
use std::time::Duration;

/// A transaction's own, each with the setting that it begins with.
const MODES: [(&str, &str); 3] = [
    ("transaction_deferrable", "default_transaction_deferrable"),
    ("transaction_isolation", "default_transaction_isolation"),
    ("transaction_read_only", "default_transaction_read_only"),
];

/// Values by the names that [`SETTINGS`] has.
type Layer = BTreeMap<String, String>;

pub struct Changes([Layer; 2]);

/// Each layer hides those above it.
#[derive(Default)]
pub struct Settings {
    /// What the client asked for when it connected: where `RESET` leads.
    initial: Layer,
    committed: Layer,
    uncommitted: Layer,
    local: Layer,
    /// What the client was told last.
    reported: Layer,
    /// Nothing has changed since.
    is_reported: bool,
}

impl Settings {
    #[must_use]
    pub fn new(user: &str, is_admin: bool) -> Self {
        let initial = [("session_authorization", user), ("is_superuser", if is_admin { "on" } else { "off" })];
        Self { initial: initial.map(|(name, value)| (name.into(), value.into())).into(), ..Self::default() }
    }

    /// A setting's name as it is shown, and its value.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<(String, &str)> {
        match known::find(name) {
            Some(setting) => Some((setting.name.into(), self.get(setting.name))),
            None => self.stored(&name.to_ascii_lowercase()).map(|value| (name.to_ascii_lowercase(), value)),
        }
    }

    fn stored(&self, name: &str) -> Option<&str> {
        let layers = [&self.local, &self.uncommitted, &self.committed, &self.initial];
        layers.into_iter().find_map(|layer| layer.get(name)).map(String::as_str)
    }

    /// The value of a setting that is named as it is shown.
    #[must_use]
    pub fn get(&self, name: &str) -> &str {
        self.stored(name).unwrap_or_else(|| match MODES.iter().find(|(mode, _)| *mode == name) {
            Some((_, default)) => self.get(default),
            None => known::find(name).map_or("", |setting| setting.default),
        })
    }

    #[must_use]
    pub fn all(&self) -> Vec<(String, String)> {
        SETTINGS.iter().map(|setting| (setting.name.into(), self.get(setting.name).into())).collect()
    }

    /// A limit in time; `None` where it is 0.
    #[must_use]
    pub fn span(&self, name: &str) -> Option<Duration> {
        read::span(self.get(name)).filter(|span| !span.is_zero())
    }

    /// Whether the client wants messages of this level.
    #[must_use]
    pub fn hears(&self, level: &str) -> bool {
        let rank = |level: &str| MESSAGE_LEVELS.iter().position(|known| known.eq_ignore_ascii_case(level));
        rank(level) >= rank(self.get("client_min_messages"))
    }

    #[must_use]
    pub fn style(&self) -> Style {
        let zone = Zone::named(self.get("TimeZone")).map(|(zone, _)| zone).unwrap_or_default();
        Style { zone, extra_float_digits: self.get("extra_float_digits").parse().unwrap_or(1) }
    }

    /// The name and the value as they would be kept; `None` asks for the default.
    ///
    /// # Errors
    /// There is no such setting, or the value is not honoured.
    pub fn checked(&self, name: &str, value: Option<&str>) -> Result<(String, String)> {
        if name.len() + value.map_or(0, str::len) > CONSOLE_SETTING_BYTES_MAX {
            return Err(SqlError::new("54000", format!("a setting is longer than {CONSOLE_SETTING_BYTES_MAX} bytes")));
        }
        let Some(setting) = known::find(name) else { return self.custom(name.to_ascii_lowercase(), value) };
        let value = match value {
            Some(value) => setting.read(value)?,
            None => self.initial.get(setting.name).map_or(setting.default, String::as_str).into(),
        };
        Ok((setting.name.into(), value))
    }

    /// An application's own setting has a dot in its name.
    fn custom(&self, name: String, value: Option<&str>) -> Result<(String, String)> {
        if !name.contains('.') {
            return Err(unknown(&name));
        }
        let count = self.initial.len() + self.committed.len() + self.uncommitted.len() + self.local.len();
        if count >= CONSOLE_SETTINGS_MAX && self.stored(&name).is_none() {
            return Err(SqlError::new("54000", format!("a session has at most {CONSOLE_SETTINGS_MAX} settings")));
        }
        let value = value.or(self.initial.get(&name).map(String::as_str)).unwrap_or_default().into();
        Ok((name, value))
    }

    /// Takes what [`Self::checked`] has answered.
    pub fn put(&mut self, (name, value): (String, String), is_local: bool) {
        self.is_reported = false;
        // A new default is for the next transaction.
        if let Some((mode, _)) = MODES.iter().find(|(_, default)| *default == name) {
            self.local.insert((*mode).into(), self.get(mode).into());
        }
        if is_local || MODES.iter().any(|(mode, _)| *mode == name) {
            self.local.insert(name, value);
        } else {
            self.local.remove(&name);
            self.uncommitted.insert(name, value);
        }
    }

    /// Sets what a client asks for when it connects.
    ///
    /// # Errors
    /// As [`Self::checked`].
    pub fn begin_with(&mut self, name: &str, value: &str) -> Result {
        let (name, value) = self.checked(name, Some(value))?;
        let default = MODES.iter().find(|(mode, _)| *mode == name).map(|(_, default)| (*default).into());
        self.initial.insert(default.unwrap_or(name), value);
        Ok(())
    }

    /// Clients that are given several hosts find the leader by this.
    pub fn set_standby(&mut self, is_standby: bool) {
        let value = if is_standby { "on" } else { "off" };
        if self.get("in_hot_standby") != value {
            self.initial.insert("in_hot_standby".into(), value.into());
            self.is_reported = false;
        }
    }

    /// The names that `RESET ALL` resets.
    #[must_use]
    pub fn changed(&self) -> Vec<String> {
        let names = [&self.committed, &self.uncommitted, &self.local].into_iter().flat_map(Layer::keys);
        let stays = |name: &str| MODES.iter().any(|(mode, _)| *mode == name);
        names.filter(|name| !stays(name) && !known::find(name).is_some_and(known::Setting::is_fixed)).cloned().collect()
    }

    pub fn commit(&mut self) {
        self.committed.append(&mut self.uncommitted);
        self.roll_back();
    }

    /// What the transaction has changed so far.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes([self.uncommitted.clone(), self.local.clone()])
    }

    pub fn roll_back_to(&mut self, Changes(layers): &Changes) {
        [self.uncommitted, self.local] = layers.clone();
        self.is_reported = false;
    }

    pub fn roll_back(&mut self) {
        self.is_reported &= self.uncommitted.is_empty() && self.local.is_empty();
        self.uncommitted.clear();
        self.local.clear();
    }

    /// What the client has to be told.
    pub fn news(&mut self) -> Vec<(String, String)> {
        if std::mem::replace(&mut self.is_reported, true) {
            return Vec::new();
        }
        let values =
            SETTINGS.iter().filter(|setting| setting.is_reported).map(|setting| (setting.name, self.get(setting.name)));
        let news = values.filter(|(name, value)| self.reported.get(*name).is_none_or(|told| told != value));
        let news: Vec<(String, String)> = news.map(|(name, value)| (name.into(), value.into())).collect();
        self.reported.extend(news.iter().cloned());
        news
    }
}

#[must_use]
pub fn unknown(name: &str) -> SqlError {
    SqlError::new("42704", format!("unrecognized configuration parameter \"{name}\"")).with_hint("SHOW ALL lists them.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(settings: &mut Settings, name: &str, value: &str, is_local: bool) {
        settings.put(settings.checked(name, Some(value)).unwrap(), is_local);
    }

    #[test]
    fn changes_share_the_fate_of_their_transaction_and_are_reported() {
        let mut settings = Settings::new("ada", true);
        settings.begin_with("timezone", "asia/tokyo").unwrap();
        assert!(settings.news().contains(&("TimeZone".into(), "Asia/Tokyo".into())));
        set(&mut settings, "statement_timeout", "60000", false);
        set(&mut settings, "application_name", "a", true);
        set(&mut settings, "default_transaction_read_only", "true", false);
        assert_eq!(settings.get("transaction_read_only"), "off");
        assert_eq!(settings.news().len(), 2);
        settings.commit();
        assert_eq!(settings.news(), [("application_name".into(), String::new())]);
        assert_eq!(settings.get("transaction_read_only"), "on");
        set(&mut settings, "statement_timeout", "0", false);
        settings.roll_back();
        assert_eq!(settings.get("statement_timeout"), "1min");
        assert_eq!(settings.checked("TIMEZONE", None).unwrap().1, "Asia/Tokyo");
    }

    #[test]
    fn what_is_not_honoured_is_refused() {
        let settings = Settings::new("ada", true);
        let cases = [
            ("DateStyle", "German", "22023"),
            ("client_encoding", "LATIN1", "22023"),
            ("TimeZone", "Mars/Olympus", "22023"),
            ("statement_timeout", "-1", "22023"),
            ("server_version", "9", "55P02"),
            ("work_mem", "1GB", "42704"),
        ];
        for (name, value, code) in cases {
            assert_eq!(settings.checked(name, Some(value)).unwrap_err().code, code, "{name}");
        }
        for setting in SETTINGS.iter().filter(|setting| !setting.is_fixed()) {
            assert_eq!(setting.read(setting.default).as_deref(), Ok(setting.default));
        }
    }
}
