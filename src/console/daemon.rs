//! The daemon as the console asks it.

use super::commands::Journal;
use super::database::Database;
use super::error::{Result, SqlError};
use crate::admin::Inspect;
use crate::applier::Inspector;
use std::sync::Arc;

pub struct Daemon {
    pub inspect: Arc<dyn Inspect>,
    /// What its configuration sets, without secrets.
    pub keys: Vec<(String, String)>,
    pub journal: Journal,
}

impl Daemon {
    pub fn new(inspect: Arc<dyn Inspect>, keys: Vec<(String, String)>) -> Self {
        Self { inspect, keys, journal: Journal::default() }
    }

    pub fn applier(&self) -> Result<Inspector> {
        self.inspect.applier().map_err(not_here)
    }

    /// A standby knows no transactions, and must not say that there are none.
    pub fn must_lead(&self) -> Result {
        self.inspect.elsewhere().map_or(Ok(()), |elsewhere| Err(not_here(elsewhere)))
    }

    pub fn database(&self) -> Result<Arc<dyn Database>> {
        super::replica::database(&*self.inspect)
    }
}

/// The daemon is not in the state that a statement needs.
pub fn not_here(why: impl ToString) -> SqlError {
    SqlError::new("55000", why.to_string())
}
