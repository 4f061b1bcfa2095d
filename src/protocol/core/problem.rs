//! What is wrong, where, and how to fix it. A [`Problem`] is passed as structured fields from where
//! it is detected to `untorn status`, and is formatted only for output. Code branches on its
//! [`Kind`], never on its message.

mod kind;
mod server_state;

pub use kind::Kind;
pub use server_state::ServerState;

use std::fmt;
use std::ops::Deref;

/// A source server, a replica server or a replica tablet. It displays as, and dereferences to, its
/// label.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default)]
pub struct Server {
    /// Its name in the configuration.
    pub name: String,
    /// Its name in messages, usually with its address.
    pub label: String,
}

impl Server {
    /// Creates a server whose address is unknown.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), label: name.to_owned() }
    }

    #[must_use]
    pub fn tablet(name: &str) -> Self {
        Self { name: name.to_owned(), label: format!("replica tablet {name}") }
    }

    #[must_use]
    pub fn problem(&self, kind: Kind, message: impl Into<String>) -> Problem {
        Problem::new(kind, message).at(self)
    }
}

impl Deref for Server {
    type Target = str;

    fn deref(&self) -> &str {
        &self.label
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

/// How much a problem matters to what was asked for, such as replication or a promotion.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
pub enum Severity {
    /// It does not work while the problem lasts.
    #[default]
    Error,
    /// It works, but with a risk or a restriction.
    Warning,
    /// It works as intended, and the problem is reported only on request.
    Advice,
}

/// The fields of a [`Problem`]. To fix it: stop untorn if `offline`, run `sql`, run `commands`, and
/// start untorn again.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default)]
pub struct Details {
    pub kind: Kind,
    /// This field is not sent to other processes.
    pub severity: Severity,
    /// The server at which the problem occurred.
    pub server: Option<Server>,
    /// `schema.table`, as the replica calls it.
    pub table: Option<String>,
    /// The transaction to pass to `untorn skip`.
    pub transaction: Option<String>,
    pub message: String,
    /// What to do, in prose.
    pub remedy: Option<String>,
    /// Statements that fix the problem, one per line. Never the statement that failed.
    pub sql: Option<String>,
    /// The name of the server at which to run `sql`, if that is not `server`.
    pub sql_server: Option<String>,
    /// Shell commands that fix the problem, to be run in order after `sql`.
    pub commands: Vec<String>,
    /// Whether untorn must be stopped while the fix is applied.
    pub offline: bool,
    /// Whether another session's lock is the cause. This flag is not sent to other processes.
    pub is_lock_conflict: bool,
}

/// An error with its remedy. Boxed, because it is the error type of calls on the per-row hot path.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default)]
pub struct Problem(Box<Details>);

impl Problem {
    #[must_use]
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Details { kind, message: message.into(), ..Details::default() }.into()
    }

    /// Sets the server, unless one is already set.
    #[must_use]
    pub fn at(mut self, server: &Server) -> Self {
        self.0.server.get_or_insert_with(|| server.clone());
        self
    }

    /// Sets the kind, unless one is already set.
    #[must_use]
    pub fn or_kind(mut self, kind: Kind) -> Self {
        if self.kind == Kind::Other {
            self.0.kind = kind;
        }
        self
    }

    #[must_use]
    pub fn with_severity(mut self, severity: Severity) -> Self {
        self.0.severity = severity;
        self
    }

    /// Makes the problem an error if the condition holds, and a warning otherwise.
    pub fn error_if(self, condition: bool) -> Self {
        self.with_severity(if condition { Severity::Error } else { Severity::Warning })
    }

    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }

    #[must_use]
    pub fn with_table(mut self, table: impl Into<String>) -> Self {
        self.0.table = Some(table.into());
        self
    }

    #[must_use]
    pub fn with_transaction(mut self, transaction: impl ToString) -> Self {
        self.0.transaction = Some(transaction.to_string());
        self
    }

    #[must_use]
    pub fn with_message(mut self, message: impl Into<String>) -> Self {
        self.0.message = message.into();
        self
    }

    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.0.remedy = Some(remedy.into());
        self
    }

    /// Adds the kind's general remedy, unless the problem already says what to do.
    #[must_use]
    pub fn or_general_remedy(self) -> Self {
        let remedy = self.kind.remedy();
        if self.instructions().is_empty() { self.with_remedy(remedy) } else { self }
    }

    /// Sets the SQL. An empty string means no SQL.
    #[must_use]
    pub fn with_sql(mut self, sql: impl Into<String>) -> Self {
        let sql = sql.into();
        self.0.sql = if sql.is_empty() { None } else { Some(sql) };
        self
    }

    #[must_use]
    pub fn with_command(mut self, command: String) -> Self {
        self.0.commands.push(command);
        self
    }

    /// Adds a recopy of the table as the last step.
    #[must_use]
    pub fn with_recopy(self, table: &str) -> Self {
        self.with_table(table).with_command(command("recopy --table", table))
    }

    /// The name of the server at which [`Details::sql`] is to be run.
    #[must_use]
    pub fn runs_sql_at(&self) -> Option<&str> {
        self.sql.as_ref()?;
        self.sql_server.as_deref().or_else(|| Some(&self.server.as_ref()?.name))
    }

    /// The server and the message.
    #[must_use]
    pub fn description(&self) -> String {
        match &self.server {
            Some(server) => format!("{server}: {}", self.message),
            None => self.message.clone(),
        }
    }

    /// The remedy and its steps, without the SQL that follows them. Empty if there is no remedy.
    #[must_use]
    pub fn instructions(&self) -> String {
        let Some(mut steps) = self.steps() else {
            return self.remedy.clone().unwrap_or_default();
        };
        if self.offline {
            steps = format!("stop untorn, {steps}, and start untorn again");
        }
        // The colon introduces the SQL, which the caller prints on the following lines.
        if self.sql.is_some() {
            steps.push(':');
        }
        match &self.remedy {
            Some(remedy) => format!("{remedy}; {steps}"),
            None => steps,
        }
    }

    /// Describes the SQL and the commands to run, if there are any.
    fn steps(&self) -> Option<String> {
        let location = match &self.sql_server {
            Some(server) => format!("at {server}"),
            None => "there".to_owned(),
        };
        let quoted: Vec<_> = self.commands.iter().map(|command| format!("`{command}`")).collect();
        let commands = quoted.join(", then ");
        match self.sql {
            None if commands.is_empty() => None,
            None => Some(format!("run {commands}")),
            Some(_) if commands.is_empty() => Some(format!("run {location}")),
            Some(_) => Some(format!("run the SQL below {location}, then {commands}")),
        }
    }

    /// Everything but the SQL, in one line.
    #[must_use]
    pub fn sentence(&self) -> String {
        let how = self.instructions();
        if how.is_empty() { self.description() } else { format!("{}; {how}", self.description()) }
    }

    #[must_use]
    pub fn into_details(self) -> Details {
        *self.0
    }
}

impl Deref for Problem {
    type Target = Details;

    fn deref(&self) -> &Details {
        &self.0
    }
}

impl From<Details> for Problem {
    fn from(details: Details) -> Self {
        Self(Box::new(details))
    }
}

impl From<String> for Problem {
    fn from(message: String) -> Self {
        Self::new(Kind::Other, message)
    }
}

impl From<&str> for Problem {
    fn from(message: &str) -> Self {
        Self::new(Kind::Other, message)
    }
}

impl fmt::Display for Problem {
    /// The SQL comes last, on separate lines, ready to be pasted.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence())?;
        if let Some(sql) = &self.sql {
            write!(f, "\n{sql}")?;
        }
        Ok(())
    }
}

/// The command that copies everything again, and replaces the replicated rows in one step.
pub const REBUILD: &str = "untorn recopy --all";

/// The option with which `untorn recopy` may delete the rows of removed source servers.
pub const DELETE_REMOVED_ROWS: &str = "--delete-removed-rows";

/// Returns the command line `untorn WORDS ARGUMENT`, safe to paste into a shell.
#[must_use]
pub fn command(words: &str, argument: &str) -> String {
    let is_positional = !words.contains("--");
    let word = shell_word(argument);
    // The `--` and the `=` keep an argument that starts with a hyphen from being read as an option.
    if is_positional && word != argument {
        format!("untorn {words} -- {word}")
    } else if argument.starts_with('-') {
        format!("untorn {words}={word}")
    } else {
        format!("untorn {words} {word}")
    }
}

/// Quotes the text as one shell word, if necessary.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_alphanumeric() || c == '/')
        && text.chars().all(|c| c.is_alphanumeric() || "-_.:#/".contains(c));
    // Nothing can be escaped within single quotes. An embedded quote therefore ends the quoting, is
    // escaped, and starts the quoting again.
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_printed_in_their_order_and_sql_comes_last() {
        let server = Server { name: "r".into(), label: "r (db:5432/shop)".into() };
        let problem = server.problem(Kind::TableMissing, "table t is missing");
        assert_eq!(problem.to_string(), "r (db:5432/shop): table t is missing");
        assert_eq!(problem.runs_sql_at(), None);
        let problem = problem.with_sql("CREATE TABLE t ();");
        assert_eq!(
            problem.to_string(),
            "r (db:5432/shop): table t is missing; run there:\nCREATE TABLE t ();"
        );
        assert_eq!(problem.runs_sql_at(), Some("r"));
        let problem = problem.with_remedy("restore it").with_recopy("public.t");
        assert_eq!(
            problem.instructions(),
            "restore it; run the SQL below there, then `untorn recopy --table public.t`:"
        );
    }

    #[test]
    fn names_are_quoted_in_commands() {
        assert_eq!(command("skip", "x12"), "untorn skip x12");
        assert_eq!(command("skip", "-a; b'"), r"untorn skip -- '-a; b'\'''");
        assert_eq!(
            command("recopy --table", "public.$(a b)"),
            "untorn recopy --table 'public.$(a b)'"
        );
        assert_eq!(command("recopy --table", "-s.t"), "untorn recopy --table='-s.t'");
    }
}
