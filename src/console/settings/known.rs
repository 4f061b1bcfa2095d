//! Every setting, and which of its values are honoured. Any other value is refused.

use super::read;
use crate::admin::scan::ScanAt;
use crate::console::error::{Result, SqlError};
use crate::console::values::Zone;

/// The version of PostgreSQL whose manners the console has; tools choose their queries by it.
pub const SERVER_VERSION: &str = concat!("15.0 (untorn ", env!("CARGO_PKG_VERSION"), ")");

pub struct Setting {
    pub name: &'static str,
    pub default: &'static str,
    /// Whether a client is told when it changes.
    pub is_reported: bool,
    takes: Takes,
}

enum Takes {
    Nothing,
    Text,
    Flag,
    Span,
    Word(&'static [&'static str]),
    /// Only what it is, in these other spellings too.
    Same(&'static [&'static str]),
    /// The function answers the value as it is shown; the text says what it takes.
    Read(fn(&str) -> Option<String>, &'static str),
}

use Takes::{Flag, Nothing, Read, Same, Span, Text, Word};

const fn quiet(name: &'static str, default: &'static str, takes: Takes) -> Setting {
    Setting { name, default, is_reported: false, takes }
}

const fn reported(name: &'static str, default: &'static str, takes: Takes) -> Setting {
    Setting { name, default, is_reported: true, takes }
}

/// Every transaction reads one moment, which is at least what the first three ask for.
const LEVELS: Takes =
    Word(&["read uncommitted", "read committed", "repeatable read", "serializable", "strict serializable"]);

/// The least important first.
pub const MESSAGE_LEVELS: &[&str] =
    &["debug5", "debug4", "debug3", "debug2", "debug1", "debug", "log", "info", "notice", "warning", "error"];

pub const SETTINGS: &[Setting] = &[
    reported("application_name", "", Text),
    quiet("bytea_output", "hex", Same(&[])),
    // No functions are made, and no rows are hidden or locked: both values of these hold.
    quiet("check_function_bodies", "on", Flag),
    reported("client_encoding", "UTF8", Read(encoding, "UTF8")),
    quiet("client_min_messages", "notice", Word(MESSAGE_LEVELS)),
    reported("DateStyle", "ISO, MDY", Same(&["iso", "mdy", "iso,mdy", "mdy,iso", "us", "iso,us"])),
    quiet("default_transaction_deferrable", "off", Flag),
    quiet("default_transaction_isolation", "repeatable read", LEVELS),
    reported("default_transaction_read_only", "off", Flag),
    quiet("extra_float_digits", "1", Read(float_digits, "a number from -15 to 3")),
    quiet("idle_in_transaction_session_timeout", "2min", Span),
    quiet("idle_session_timeout", "0", Span),
    reported("in_hot_standby", "off", Nothing),
    reported("integer_datetimes", "on", Nothing),
    reported("IntervalStyle", "postgres", Same(&[])),
    reported("is_superuser", "off", Nothing),
    quiet("jit", "off", Same(&["false", "0"])),
    quiet("lc_collate", "C", Nothing),
    quiet("lc_ctype", "C.UTF-8", Nothing),
    quiet("lock_timeout", "0", Span),
    quiet("max_identifier_length", "63", Nothing),
    quiet("max_index_keys", "32", Nothing),
    quiet(
        "read_point",
        "safe",
        Read(read_point, "safe, latest, a time such as '2026-12-23 08:40:11+01', or a hybrid time"),
    ),
    quiet("role", "none", Same(&[])),
    quiet("row_security", "on", Flag),
    quiet("search_path", "public, local", Text),
    reported("server_encoding", "UTF8", Nothing),
    reported("server_version", SERVER_VERSION, Nothing),
    quiet("server_version_num", "150000", Nothing),
    reported("session_authorization", "", Nothing),
    reported("standard_conforming_strings", "on", Same(&["true", "1"])),
    quiet("statement_timeout", "0", Span),
    // `off` only permits to answer early.
    quiet("synchronous_commit", "on", Flag),
    reported("TimeZone", "UTC", Read(zone, "a name such as 'Europe/Berlin', or hours east of Greenwich")),
    quiet("transaction_deferrable", "off", Flag),
    quiet("transaction_isolation", "repeatable read", LEVELS),
    quiet("transaction_read_only", "off", Flag),
    quiet("transaction_rule", "mixed", Word(&["mixed", "strict"])),
];

pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name))
}

impl Setting {
    pub const fn is_fixed(&self) -> bool {
        matches!(self.takes, Nothing)
    }

    /// The value as it is shown.
    pub fn read(&self, text: &str) -> Result<String> {
        let name = self.name;
        let (value, takes) = match self.takes {
            Nothing => return Err(SqlError::new("55P02", format!("parameter \"{name}\" cannot be changed"))),
            Text => return Ok(text.into()),
            Flag => (read::flag(text).map(|flag| if flag { "on" } else { "off" }.into()), "on or off".into()),
            Span => (read::span(text).map(read::shown), "a time such as '30s', or 0 for none".into()),
            Word(words) => {
                (words.iter().find(|word| word.eq_ignore_ascii_case(text)).map(|word| (*word).into()), words.join(", "))
            }
            Same(others) => {
                let is_same = text.eq_ignore_ascii_case(self.default)
                    || others.contains(&&*text.to_ascii_lowercase().replace(' ', ""));
                (is_same.then(|| self.default.into()), format!("only '{}'", self.default))
            }
            Read(read, takes) => (read(text), takes.into()),
        };
        value.ok_or_else(|| {
            SqlError::new("22023", format!("invalid value for parameter \"{name}\": \"{text}\""))
                .with_hint(format!("The console takes {takes}."))
        })
    }
}

fn encoding(text: &str) -> Option<String> {
    let letters: String = text.chars().filter(char::is_ascii_alphanumeric).collect();
    match &*letters.to_ascii_lowercase() {
        "utf8" | "unicode" => Some("UTF8".into()),
        // It asks for the bytes as they are.
        "sqlascii" => Some("SQL_ASCII".into()),
        _ => None,
    }
}

fn float_digits(text: &str) -> Option<String> {
    text.parse::<i8>().ok().filter(|digits| (-15..=3).contains(digits)).map(|digits| digits.to_string())
}

fn read_point(text: &str) -> Option<String> {
    [text.to_ascii_lowercase(), text.to_owned()].into_iter().find(|text| text.parse::<ScanAt>().is_ok())
}

fn zone(text: &str) -> Option<String> {
    Zone::named(text).map(|(_, name)| name)
}
