//! Converts a server's errors and notices into a `Failure`. Row values are removed, because
//! failures are logged and appear in `status`.
//!
//! Messages are in the server's language (`lc_messages`), which few roles may set. Classification
//! and redaction therefore use the fields that are the same in every language: the SQLSTATE and the
//! routine in the server's source code.

use super::error::{Failure, Origin};
use tokio_postgres::error::{DbError, SqlState};

/// An error or a notice.
#[derive(Clone, Default, Debug)]
pub struct ServerMessage {
    /// The SQLSTATE.
    code: String,
    pub message: String,
    pub detail: Option<String>,
    hint: Option<String>,
    /// The context stack, innermost first, one entry per line.
    context: Option<String>,
    /// The function in the server's source code that raised the message.
    pub routine: String,
    /// The source file of that function.
    pub file: String,
    schema: Option<String>,
    table: Option<String>,
    column: Option<String>,
    constraint: Option<String>,
    datatype: Option<String>,
}

impl From<&DbError> for ServerMessage {
    fn from(server: &DbError) -> Self {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        Self {
            code: server.code().code().to_owned(),
            message: server.message().to_owned(),
            detail: owned(server.detail()),
            hint: owned(server.hint()),
            context: owned(server.where_()),
            routine: server.routine().unwrap_or_default().to_owned(),
            file: server.file().unwrap_or_default().to_owned(),
            schema: owned(server.schema()),
            table: owned(server.table()),
            column: owned(server.column()),
            constraint: owned(server.constraint()),
            datatype: owned(server.datatype()),
        }
    }
}

impl ServerMessage {
    /// Stores one field of an `ErrorResponse` or `NoticeResponse`. `kind` is the field's type byte.
    pub fn set_field(&mut self, kind: u8, value: &str) {
        let value = value.to_owned();
        match kind {
            b'C' => self.code = value,
            b'M' => self.message = value,
            b'D' => self.detail = Some(value),
            b'H' => self.hint = Some(value),
            b'W' => self.context = Some(value),
            b'R' => self.routine = value,
            b'F' => self.file = value,
            b's' => self.schema = Some(value),
            b't' => self.table = Some(value),
            b'c' => self.column = Some(value),
            b'd' => self.datatype = Some(value),
            b'n' => self.constraint = Some(value),
            _ => {}
        }
    }

    /// Converts the message to a failure that is safe to display: with detail and hint, but without
    /// row values.
    #[must_use]
    pub fn into_failure(mut self) -> Failure {
        // A disk that rejects writes is reported with the SQLSTATE of a missing privilege.
        let is_file_error =
            ["fd.c", "md.c", "slru.c", "xlog.c", "copydir.c"].contains(&&self.file[..]);
        if is_file_error && self.code == SqlState::INSUFFICIENT_PRIVILEGE.code() {
            self.code = SqlState::IO_ERROR.code().into();
        }
        // Citus drops the SQLSTATE with which a worker rejects copied rows.
        if self.routine == "ReportCopyError" && self.code == SqlState::INTERNAL_ERROR.code() {
            self.code = SqlState::INTEGRITY_CONSTRAINT_VIOLATION.code().into();
        }

        let message = self.redacted();
        let origin = Box::new(Origin {
            routine: self.routine,
            schema: self.schema.unwrap_or_default(),
            table: self.table.unwrap_or_default(),
            column: self.column.unwrap_or_default(),
            constraint: self.constraint.unwrap_or_default(),
            datatype: self.datatype.unwrap_or_default(),
            rejection: None,
        });
        Failure { code: self.code, message, origin }
    }

    /// Returns the message, with as much of the detail and hint as cannot contain row values.
    fn redacted(&self) -> String {
        if let Some(raised) = self.raised_by_function() {
            return raised;
        }
        // For a constraint violation (class 23), the detail contains the row. For invalid data
        // (class 22), the message quotes the value, and the detail and hint may too. Errors from
        // routines (P0, 38, 39) and internal errors (XX) may contain anything.
        let may_quote_rows =
            ["22", "23", "P0", "38", "39", "XX"].iter().any(|class| self.code.starts_with(class));
        let mut text = if self.code.starts_with("22") {
            redact_data_error(&SqlState::from_code(&self.code), &self.message)
        } else {
            self.message.clone()
        };
        if !may_quote_rows && let Some(detail) = &self.detail {
            text += &format!(" ({detail})");
        }

        if let Some(hint) = &self.hint {
            // Other languages have quotation marks outside ASCII.
            let has_no_quotes = hint.is_ascii() && !hint.contains('"');
            if !may_quote_rows || has_no_quotes {
                text += &format!(" ({hint})");
            }
        }
        text
    }

    /// Describes an error raised by a user-defined function. Its message may contain anything, so
    /// only its location is reported.
    fn raised_by_function(&self) -> Option<String> {
        let pl_routines = ["exec_stmt_raise", "exec_stmt_assert", "PLy_", "plperl", "pltcl"];
        if !self.code.starts_with("P0")
            && !pl_routines.iter().any(|routine| self.routine.starts_with(routine))
        {
            return None;
        }
        let location = self
            .context
            .iter()
            .flat_map(|context| context.lines())
            .find(|line| line.starts_with("PL/"));
        let location = location.map(|line| format!(" ({line})")).unwrap_or_default();
        Some(format!(
            "a function on the server raised an error{location}; its message may contain row \
             values, so see the server's log"
        ))
    }
}

/// The prefixes of PostgreSQL's English messages about invalid data.
const ENGLISH_PREFIXES: [&str; 34] = [
    "\"",
    "a ",
    "array ",
    "bigint ",
    "bit ",
    "cannot ",
    "character ",
    "could not ",
    "date ",
    "date/time ",
    "division ",
    "extra ",
    "field ",
    "function ",
    "input ",
    "integer ",
    "interval ",
    "invalid ",
    "malformed ",
    "missing ",
    "negative ",
    "new ",
    "null ",
    "numeric ",
    "range ",
    "smallint ",
    "time ",
    "timestamp ",
    "unexpected ",
    "unsupported ",
    "value ",
    "wrong ",
    "year ",
    "zero ",
];

/// Returns the message for invalid data, without the data. Not every language puts the value in
/// quotes, so the server's text is used only if it is certainly English.
fn redact_data_error(code: &SqlState, message: &str) -> String {
    let is_encoding_error =
        matches!(*code, SqlState::CHARACTER_NOT_IN_REPERTOIRE | SqlState::UNTRANSLATABLE_CHARACTER);

    // Cut from the first quote to the last, because the value may itself contain quotes.
    let (before, after) = match (message.find('"'), message.rfind('"')) {
        (Some(from), Some(to)) if from < to && !is_encoding_error => {
            (&message[..=from], &message[to..])
        }
        _ => (message, ""),
    };
    if before.is_ascii()
        && after.is_ascii()
        && ENGLISH_PREFIXES.iter().any(|prefix| message.starts_with(prefix))
    {
        if is_encoding_error {
            // Here the quotes contain encoding names, and the data is printed as hex bytes.
            let words: Vec<&str> =
                message.split(' ').filter(|word| !word.starts_with("0x")).collect();
            return words.join(" ").trim_end_matches(':').to_owned();
        }
        return if after.is_empty() { before.to_owned() } else { format!("{before}…{after}") };
    }

    // The message may be in another language, so describe only the SQLSTATE.
    let generic = match *code {
        SqlState::STRING_DATA_RIGHT_TRUNCATION => "a string is too long for its column",
        SqlState::NUMERIC_VALUE_OUT_OF_RANGE => "a number is out of range for its type",
        SqlState::INVALID_DATETIME_FORMAT | SqlState::DATETIME_FIELD_OVERFLOW => {
            "a date or time is invalid or out of range"
        }
        SqlState::CHARACTER_NOT_IN_REPERTOIRE => {
            "a string contains bytes that are invalid in the encoding"
        }
        SqlState::INVALID_TEXT_REPRESENTATION | SqlState::INVALID_BINARY_REPRESENTATION => {
            "a value is invalid for its column's type"
        }
        SqlState::UNTRANSLATABLE_CHARACTER => {
            "a string contains a character that the server's encoding cannot represent"
        }
        _ => "the server rejected a value as invalid",
    };
    generic.to_owned()
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        if let Some(server) = error.as_db_error() {
            return ServerMessage::from(server).into_failure();
        }
        // tokio-postgres's own message only names the operation. Its source gives the cause.
        let cause = std::error::Error::source(&error)
            .map_or_else(|| error.to_string(), ToString::to_string);
        Self::connection(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(fields: &[(u8, &str)]) -> String {
        let mut server_message = ServerMessage::default();
        fields.iter().for_each(|(kind, value)| server_message.set_field(*kind, value));
        server_message.into_failure().message
    }

    #[test]
    fn row_values_are_redacted() {
        let check = "new row for relation \"t\" violates check constraint \"t_check\"";
        assert_eq!(
            redacted(&[
                (b'C', "23514"),
                (b'M', check),
                (b'D', "Failing row contains (1, secret).")
            ]),
            check
        );
        let slots = redacted(&[
            (b'C', "53400"),
            (b'M', "all replication slots are in use"),
            (b'D', "one"),
            (b'H', "two"),
        ]);
        assert_eq!(slots, "all replication slots are in use (one) (two)");
        for (code, message, expected) in [
            (
                "22P02",
                "invalid input syntax for type integer: \"a \"secret\" b\"",
                "invalid input syntax for type integer: \"…\"",
            ),
            ("22003", "integer out of range", "integer out of range"),
            (
                "22P02",
                "ungültige Eingabesyntax für Typ integer: »secret«",
                "a value is invalid for its column's type",
            ),
            (
                "22P02",
                "ungültige Eingabesyntax für Typ integer: »\"secret\"«",
                "a value is invalid for its column's type",
            ),
            // Georgian has no quotes here.
            (
                "22P02",
                "დიაპაზონის არასწორი სტრიქონი: secret",
                "a value is invalid for its column's type",
            ),
            (
                "22003",
                "secret დიაპაზონს გარეთაა ტიპისთვის: real",
                "a number is out of range for its type",
            ),
            (
                "22021",
                "invalid byte sequence for encoding \"UTF8\": 0xe9 0x20",
                "invalid byte sequence for encoding \"UTF8\"",
            ),
        ] {
            assert_eq!(redacted(&[(b'C', code), (b'M', message)]), expected);
        }

        let hint = "\"POINT(secret\" <-- parse error at position 12 within geometry";
        assert_eq!(
            redacted(&[(b'C', "XX000"), (b'M', "parse error - invalid geometry"), (b'H', hint)]),
            "parse error - invalid geometry"
        );
    }

    #[test]
    fn function_errors_report_only_their_location() {
        let context = "PL/pgSQL function guard() line 3 at RAISE\n\
                       SQL statement \"INSERT INTO t VALUES ('secret')\"";
        for code in ["P0001", "23514", "45000"] {
            let raised = redacted(&[
                (b'C', code),
                (b'M', "no secret"),
                (b'R', "exec_stmt_raise"),
                (b'W', context),
            ]);
            assert!(
                raised.contains("(PL/pgSQL function guard() line 3 at RAISE)")
                    && !raised.contains("secret"),
                "{raised}"
            );
        }
    }

    #[test]
    fn classification_is_independent_of_the_language() {
        let fields = [
            (b'C', "42704"),
            (b'M', "Publikation »untorn« existiert nicht"),
            (b'R', "get_publication_oid"),
        ];
        let mut server_message = ServerMessage::default();
        fields.iter().for_each(|(kind, value)| server_message.set_field(*kind, value));
        let failure = server_message.into_failure();
        assert_eq!((&*failure.code, &*failure.origin.routine), ("42704", "get_publication_oid"));
    }
}
