//! A statement with its parameters, and the prepared statements and portals that a session keeps by name.

use super::Session;
use super::analysis::{self, Analysis, Subject};
use super::machine::Status;
use super::rows::Rows;
use crate::console::database::Values;
use crate::console::error::{Result, SqlError};
use crate::console::statement::Statement;
use crate::console::values::Formats;
use crate::limits::{CONSOLE_KEPT_BYTES_MAX, CONSOLE_PORTALS_MAX, CONSOLE_PREPARED_MAX};
use std::sync::Arc;

pub(super) struct Portal {
    pub analysis: Arc<Analysis>,
    /// Text forms.
    pub parameters: Values,
    pub formats: Formats,
    pub progress: Progress,
    /// Rises with each that its session keeps.
    pub number: u64,
}

pub(super) enum Progress {
    Bound,
    /// It has run, and these are what is left of its rows.
    Open(Rows),
    /// It is a `FETCH`, and may take so many more of its cursor's rows.
    Fetching(u64),
    /// It has run, and has no rows.
    Done,
}

impl Portal {
    /// That of an `EXECUTE` is one of the statement that it names.
    pub fn new(analysis: Arc<Analysis>, parameters: Values, formats: Formats) -> Result<Self> {
        let (Statement::Execute { name, arguments }, Subject::Inner(inner)) = (&analysis.statement, &analysis.subject)
        else {
            return Ok(Self { analysis, parameters, formats, progress: Progress::Bound, number: 0 });
        };
        if arguments.len() != inner.parameters.len() {
            let (given, needed) = (arguments.len(), inner.parameters.len());
            let message = format!("prepared statement \"{name}\" takes {needed} parameters, and {given} are given");
            return Err(SqlError::new("42601", message));
        }
        if matches!(inner.statement, Statement::Execute { .. }) {
            return Err(SqlError::new("0A000", format!("prepared statement \"{name}\" is an EXECUTE itself")));
        }
        Self::new(Arc::clone(inner), analysis::arguments(arguments), formats)
    }

    pub fn without_parameters(analysis: Arc<Analysis>, formats: Formats) -> Result<Self> {
        if !analysis.parameters.is_empty() {
            return Err(SqlError::new("42P02", "there is no parameter $1"));
        }
        Self::new(analysis, Values::new(), formats)
    }

    fn bytes(&self) -> usize {
        let values: usize = self.parameters.iter().flatten().map(|value| value.len()).sum();
        self.analysis.bytes() + values
    }
}

impl Session {
    pub(super) fn statement(&self, name: &str) -> Result<Arc<Analysis>> {
        let missing = || SqlError::new("26000", format!("prepared statement \"{name}\" does not exist"));
        self.statements.get(name).cloned().ok_or_else(missing)
    }

    pub(super) fn keep_statement(&mut self, name: &str, analysis: Arc<Analysis>) -> Result {
        if !name.is_empty() {
            if self.statements.contains_key(name) {
                return Err(SqlError::new("42P05", format!("prepared statement \"{name}\" already exists")));
            }
            let kept = self.statements.iter().map(|(name, analysis)| name.len() + analysis.bytes());
            room(kept, name.len() + analysis.bytes(), CONSOLE_PREPARED_MAX, "prepared statements")?;
        }
        self.statements.insert(name.into(), analysis);
        Ok(())
    }

    /// `noun` is what the client calls it: a portal or a cursor.
    pub(super) fn take_portal(&mut self, name: &str, noun: &str) -> Result<Portal> {
        self.portals.remove(name).ok_or_else(|| match self.state.status {
            Status::Failed => super::machine::Refusal::Aborted.into(),
            _ => SqlError::new("34000", format!("{noun} \"{name}\" does not exist")),
        })
    }

    pub(super) fn keep_portal(&mut self, name: &str, portal: Portal) -> Result {
        if !name.is_empty() {
            if self.portals.contains_key(name) {
                return Err(SqlError::new("42P03", format!("cursor \"{name}\" already exists")));
            }
            let kept = self.portals.iter().map(|(name, portal)| name.len() + portal.bytes());
            room(kept, name.len() + portal.bytes(), CONSOLE_PORTALS_MAX, "cursors")?;
        }
        self.portals_kept += 1;
        self.portals.insert(name.into(), Portal { number: self.portals_kept, ..portal });
        Ok(())
    }
}

/// `kept` are the bytes of each that there is.
fn room(kept: impl ExactSizeIterator<Item = usize>, bytes: usize, most: usize, what: &str) -> Result {
    if kept.len() < most && kept.sum::<usize>() + bytes <= CONSOLE_KEPT_BYTES_MAX {
        return Ok(());
    }
    let message = format!("a session keeps at most {most} {what}, of {} MiB together", CONSOLE_KEPT_BYTES_MAX >> 20);
    Err(SqlError::new("54000", message).with_hint("Drop those that are no longer used: DEALLOCATE, CLOSE."))
}
