//! What a server says, field by field, and what of it may be shown: it is logged, and stands in `status`.
//!
//! Messages come in the server's language (`lc_messages`), which few roles may choose. So what decides, and what is left out, goes by
//! the fields that are the same in all of them: the SQLSTATE, and the routine in the server's source.

use super::error::{Failure, Origin};
use tokio_postgres::error::DbError;

/// An error or a notice.
#[derive(Clone, Default, Debug)]
pub struct Said {
    code: String,
    pub(crate) message: String,
    pub(crate) detail: Option<String>,
    hint: Option<String>,
    /// Where it happened, innermost first, one a line.
    context: Option<String>,
    pub(crate) routine: String,
    pub(crate) file: String,
    schema: Option<String>,
    table: Option<String>,
    column: Option<String>,
    constraint: Option<String>,
}

impl From<&DbError> for Said {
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
        }
    }
}

impl Said {
    /// Takes a field of the protocol's message.
    pub fn field(&mut self, kind: u8, value: &str) {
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
            b'n' => self.constraint = Some(value),
            _ => {}
        }
    }

    /// As it is shown: with detail and hint, but no value of a row.
    #[must_use]
    pub fn failure(mut self) -> Failure {
        // A disk that takes nothing has the code of a missing right.
        let of_files = ["fd.c", "md.c", "slru.c", "xlog.c", "copydir.c"].contains(&&self.file[..]);
        if of_files && self.code == "42501" {
            self.code = "58030".into();
        }
        // Citus drops the code with which a worker refuses copied rows.
        if self.routine == "ReportCopyError" && self.code == "XX000" {
            self.code = "23000".into();
        }
        let message = self.told();
        let [schema, table, column, constraint] =
            [self.schema, self.table, self.column, self.constraint].map(Option::unwrap_or_default);
        let origin = Box::new(Origin { routine: self.routine, schema, table, column, constraint });
        Failure { code: self.code, message, origin }
    }

    fn told(&self) -> String {
        if let Some(raised) = self.raised() {
            return raised;
        }
        // Where data breaks a rule (class 23) the detail holds the row; where it cannot be read as its type (22), the message
        // quotes it, and details and hints may.
        let of_rows = ["22", "23", "P0", "38", "39", "XX"].iter().any(|class| self.code.starts_with(class));
        let mut told =
            if self.code.starts_with("22") { unreadable(&self.code, &self.message) } else { self.message.clone() };
        let hint = self.hint.as_deref().filter(|hint| !of_rows || hint.is_ascii() && !hint.contains('"'));
        for more in [self.detail.as_deref().filter(|_| !of_rows), hint].into_iter().flatten() {
            told = format!("{told} ({more})");
        }
        told
    }

    /// What a function of somebody's own raised: its text may say anything, so only where it was raised is shown.
    fn raised(&self) -> Option<String> {
        let by_function = ["exec_stmt_raise", "exec_stmt_assert", "PLy_", "plperl", "pltcl"];
        if !self.code.starts_with("P0") && !by_function.iter().any(|routine| self.routine.starts_with(routine)) {
            return None;
        }
        let place = self.context.iter().flat_map(|context| context.lines()).find(|line| line.starts_with("PL/"));
        let place = place.map(|place| format!(" ({place})")).unwrap_or_default();
        Some(format!(
            "a function there raised an error{place}; its message may contain row values, so see the server's log"
        ))
    }
}

/// How PostgreSQL's messages about data that cannot be read begin, in English.
const ENGLISH: [&str; 34] = [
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

/// What is said of data that cannot be read, without the data. Not every language quotes it, so that only what is English for
/// certain is taken from the server.
fn unreadable(code: &str, message: &str) -> String {
    let of_encodings = ["22021", "22P05"].contains(&code);
    let (before, after) = match (message.find('"'), message.rfind('"')) {
        (Some(from), Some(to)) if from < to && !of_encodings => (&message[..=from], &message[to..]),
        _ => (message, ""),
    };
    if before.is_ascii() && after.is_ascii() && ENGLISH.iter().any(|begins| message.starts_with(begins)) {
        if of_encodings {
            // What is quoted here are encodings; the data are bytes.
            let words: Vec<&str> = message.split(' ').filter(|word| !word.starts_with("0x")).collect();
            return words.join(" ").trim_end_matches(':').to_owned();
        }
        return if after.is_empty() { before.to_owned() } else { format!("{before}…{after}") };
    }
    let told = match code {
        "22001" => "a text is too long for its column",
        "22003" => "a number is out of its type's range",
        "22007" | "22008" => "a date or time cannot be read, or is out of range",
        "22021" => "a text has bytes that are invalid in the encoding",
        "22P02" | "22P03" => "a value cannot be read as its column's type",
        "22P05" => "a text has a character that the server's encoding lacks",
        _ => "data that the server cannot take",
    };
    told.to_owned()
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        if let Some(server) = error.as_db_error() {
            return Said::from(server).failure();
        }
        // tokio-postgres says what it was doing; the cause behind it says why it failed.
        let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        Self::lost(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(fields: &[(u8, &str)]) -> String {
        let mut said = Said::default();
        fields.iter().for_each(|(kind, value)| said.field(*kind, value));
        said.failure().message
    }

    #[test]
    fn what_a_server_quotes_of_rows_is_left_out() {
        let check = "new row for relation \"t\" violates check constraint \"t_check\"";
        assert_eq!(told(&[(b'C', "23514"), (b'M', check), (b'D', "Failing row contains (1, secret).")]), check);
        let slots = told(&[(b'C', "53400"), (b'M', "all replication slots are in use"), (b'D', "one"), (b'H', "two")]);
        assert_eq!(slots, "all replication slots are in use (one) (two)");
        for (code, message, shown) in [
            (
                "22P02",
                "invalid input syntax for type integer: \"a \"secret\" b\"",
                "invalid input syntax for type integer: \"…\"",
            ),
            ("22003", "integer out of range", "integer out of range"),
            (
                "22P02",
                "ungültige Eingabesyntax für Typ integer: »secret«",
                "a value cannot be read as its column's type",
            ),
            (
                "22P02",
                "ungültige Eingabesyntax für Typ integer: »\"secret\"«",
                "a value cannot be read as its column's type",
            ),
            // Georgian has no quotes here.
            ("22P02", "დიაპაზონის არასწორი სტრიქონი: secret", "a value cannot be read as its column's type"),
            ("22003", "secret დიაპაზონს გარეთაა ტიპისთვის: real", "a number is out of its type's range"),
            (
                "22021",
                "invalid byte sequence for encoding \"UTF8\": 0xe9 0x20",
                "invalid byte sequence for encoding \"UTF8\"",
            ),
        ] {
            assert_eq!(told(&[(b'C', code), (b'M', message)]), shown);
        }
        let hint = "\"POINT(secret\" <-- parse error at position 12 within geometry";
        assert_eq!(
            told(&[(b'C', "XX000"), (b'M', "parse error - invalid geometry"), (b'H', hint)]),
            "parse error - invalid geometry"
        );
    }

    #[test]
    fn what_a_function_raises_is_named_by_its_place() {
        let context = "PL/pgSQL function guard() line 3 at RAISE\nSQL statement \"INSERT INTO t VALUES ('secret')\"";
        for code in ["P0001", "23514", "45000"] {
            let raised = told(&[(b'C', code), (b'M', "no secret"), (b'R', "exec_stmt_raise"), (b'W', context)]);
            assert!(
                raised.contains("(PL/pgSQL function guard() line 3 at RAISE)") && !raised.contains("secret"),
                "{raised}"
            );
        }
    }

    #[test]
    fn what_decides_is_the_same_in_every_language() {
        let gone = [(b'C', "42704"), (b'M', "Publikation »untorn« existiert nicht"), (b'R', "get_publication_oid")];
        let mut said = Said::default();
        gone.iter().for_each(|(kind, value)| said.field(*kind, value));
        let failure = said.failure();
        assert_eq!((&*failure.code, &*failure.origin.routine), ("42704", "get_publication_oid"));
    }
}
