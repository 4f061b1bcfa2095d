//! All settings, and the values that each supports. Any other value is rejected.
//!
//! Most of these are PostgreSQL's settings, which drivers and tools set or read when they connect.
//! `inexact_results`, `read_point` and `transaction_rule` are untorn's own.

use super::read;
use crate::error::{Result, SqlError, SqlState};
use crate::values::Zone;
use untorn_control::admin::scan::ScanAt;

/// The PostgreSQL version that the console emulates. Tools choose their queries by it.
pub const SERVER_VERSION: &str = concat!("15.0 (untorn ", env!("CARGO_PKG_VERSION"), ")");

pub struct Setting {
    pub name: &'static str,
    pub default: &'static str,
    /// Whether changes are reported to the client.
    pub is_reported: bool,
    accepts: Accepts,
}

/// The values that a client may assign to a setting.
enum Accepts {
    /// The setting is read-only.
    Nothing,
    Text,
    Flag,
    Timeout,
    OneOf(&'static [&'static str]),
    /// Only the default value, which may also be written in these other spellings.
    DefaultOnly(&'static [&'static str]),
    /// A parser that returns the value in canonical form, and a description of what it accepts.
    Custom(fn(&str) -> Option<String>, &'static str),
}

use Accepts::{Custom, DefaultOnly, Flag, Nothing, OneOf, Text, Timeout};

const fn unreported(name: &'static str, default: &'static str, accepts: Accepts) -> Setting {
    Setting { name, default, is_reported: false, accepts }
}

const fn reported(name: &'static str, default: &'static str, accepts: Accepts) -> Setting {
    Setting { name, default, is_reported: true, accepts }
}

/// The isolation levels. Every transaction reads from one snapshot, which satisfies the first
/// three. At the serializable levels, the session refuses writes.
const LEVELS: Accepts = OneOf(&[
    "read uncommitted",
    "read committed",
    "repeatable read",
    "serializable",
    "strict serializable",
]);

/// The message levels, least severe first.
pub const MESSAGE_LEVELS: &[&str] = &[
    "debug5", "debug4", "debug3", "debug2", "debug1", "debug", "log", "info", "notice", "warning",
    "error",
];

pub const SETTINGS: &[Setting] = &[
    reported("application_name", "", Text),
    unreported("bytea_output", "hex", DefaultOnly(&[])),
    // Any value of `check_function_bodies`, `row_security` and `lock_timeout` is accepted, because
    // the console creates no functions, hides no rows and never waits for a row lock.
    unreported("check_function_bodies", "on", Flag),
    reported("client_encoding", "UTF8", Custom(encoding, "UTF8")),
    unreported("client_min_messages", "notice", OneOf(MESSAGE_LEVELS)),
    reported(
        "DateStyle",
        "ISO, MDY",
        DefaultOnly(&["iso", "mdy", "iso,mdy", "mdy,iso", "us", "iso,us"]),
    ),
    unreported("default_transaction_deferrable", "off", Flag),
    unreported("default_transaction_isolation", "repeatable read", LEVELS),
    reported("default_transaction_read_only", "off", Flag),
    unreported("extra_float_digits", "1", Custom(float_digits, "a number from -15 to 3")),
    unreported("idle_in_transaction_session_timeout", "2min", Timeout),
    unreported("idle_session_timeout", "0", Timeout),
    reported("in_hot_standby", "off", Nothing),
    unreported("inexact_results", "off", Flag),
    reported("integer_datetimes", "on", Nothing),
    reported("IntervalStyle", "postgres", DefaultOnly(&[])),
    reported("is_superuser", "off", Nothing),
    unreported("jit", "off", DefaultOnly(&["false", "0"])),
    unreported("lc_collate", "C", Nothing),
    unreported("lc_ctype", "C.UTF-8", Nothing),
    unreported("lock_timeout", "0", Timeout),
    unreported("max_identifier_length", "63", Nothing),
    unreported("max_index_keys", "32", Nothing),
    unreported(
        "read_point",
        "safe",
        Custom(
            read_point,
            "safe, latest, a time such as '2026-12-23 08:40:11+01', or a hybrid time",
        ),
    ),
    unreported("role", "none", DefaultOnly(&[])),
    unreported("row_security", "on", Flag),
    unreported("search_path", "public, local", Text),
    reported("server_encoding", "UTF8", Nothing),
    reported("server_version", SERVER_VERSION, Nothing),
    unreported("server_version_num", "150000", Nothing),
    reported("session_authorization", "", Nothing),
    reported("standard_conforming_strings", "on", DefaultOnly(&["true", "1"])),
    unreported("statement_timeout", "0", Timeout),
    // `off` merely permits an early response, and does not require one.
    unreported("synchronous_commit", "on", Flag),
    reported(
        "TimeZone",
        "UTC",
        Custom(zone, "a name such as 'Europe/Berlin', or hours east of Greenwich"),
    ),
    unreported("transaction_deferrable", "off", Flag),
    unreported("transaction_isolation", "repeatable read", LEVELS),
    unreported("transaction_read_only", "off", Flag),
    unreported("transaction_rule", "mixed", OneOf(&["mixed", "strict"])),
];

pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name))
}

impl Setting {
    pub const fn is_fixed(&self) -> bool {
        matches!(self.accepts, Nothing)
    }

    /// Parses a value, and returns it in canonical form.
    pub fn parse(&self, text: &str) -> Result<String> {
        let name = self.name;
        // Each arm gives the canonical value if the text is valid, and a description for the
        // error's hint.
        let (value, expected) = match self.accepts {
            Nothing => {
                return Err(SqlError::new(
                    SqlState::CANT_CHANGE_RUNTIME_PARAM,
                    format!("parameter \"{name}\" cannot be changed"),
                ));
            }
            Text => return Ok(text.into()),
            Flag => (
                read::flag(text).map(|flag| if flag { "on" } else { "off" }.into()),
                "on or off".into(),
            ),
            Timeout => (
                read::duration(text).map(read::format_duration),
                "a duration such as '30s', or 0 for none".into(),
            ),
            OneOf(words) => (
                words
                    .iter()
                    .find(|word| word.eq_ignore_ascii_case(text))
                    .map(|word| (*word).into()),
                words.join(", "),
            ),
            DefaultOnly(others) => {
                let is_same = text.eq_ignore_ascii_case(self.default)
                    || others.contains(&&*text.to_ascii_lowercase().replace(' ', ""));
                (is_same.then(|| self.default.into()), format!("only '{}'", self.default))
            }
            Custom(read, expected) => (read(text), expected.into()),
        };
        value.ok_or_else(|| {
            SqlError::new(
                SqlState::INVALID_PARAMETER_VALUE,
                format!("invalid value for parameter \"{name}\": \"{text}\""),
            )
            .with_hint(format!("The console accepts {expected}."))
        })
    }
}

fn encoding(text: &str) -> Option<String> {
    // As in PostgreSQL, case and punctuation do not matter in an encoding's name.
    let normalized: String = text.chars().filter(char::is_ascii_alphanumeric).collect();
    match &*normalized.to_ascii_lowercase() {
        "utf8" | "unicode" => Some("UTF8".into()),
        // SQL_ASCII requests the bytes without conversion.
        "sqlascii" => Some("SQL_ASCII".into()),
        _ => None,
    }
}

fn float_digits(text: &str) -> Option<String> {
    text.parse::<i8>()
        .ok()
        .filter(|digits| (-15..=3).contains(digits))
        .map(|digits| digits.to_string())
}

fn read_point(text: &str) -> Option<String> {
    // `safe` and `latest` are case-insensitive, so the lowercase spelling is tried first.
    [text.to_ascii_lowercase(), text.to_owned()]
        .into_iter()
        .find(|text| text.parse::<ScanAt>().is_ok())
}

fn zone(text: &str) -> Option<String> {
    Zone::named(text).map(|(_, name)| name)
}
