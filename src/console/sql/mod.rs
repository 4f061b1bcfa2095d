//! The console's SQL.
//!
//! Answers must equal PostgreSQL's to the last digit. DataFusion's planner and functions have other types and rules, and would differ
//! silently; so names, types and values follow PostgreSQL's rules here, and DataFusion joins, sorts, groups and accounts for memory.
//!
//! A statement's way: `syntax`, `bind` (with `catalog`, `functions` and `types`), `optimise`, and `run` on a thread of `worker`.

mod bind;
mod catalog;
mod compiled;
mod definition;
mod errors;
mod explain;
mod expr;
mod functions;
mod optimise;
mod plan;
mod prepared;
mod run;
mod sequence;
mod syntax;
mod types;
mod worker;

use super::engine::{Context, Engine, Prepared};
use super::error::Result;
use crate::limits::{SQL_DEPTH_MAX, SQL_SMALL_BYTES, SQL_SMALL_DEPTH};
use async_trait::async_trait;
use errors::TOO_COMPLEX;
use std::sync::Arc;

#[derive(Clone)]
pub struct SqlEngine {
    memory: Arc<run::Memory>,
    workers: Arc<worker::Workers>,
    sequences: Arc<sequence::Sequences>,
}

/// Tries a statement that is short and shallow where the caller is, which saves a thread. `work` gets the depth that it may have.
fn if_small<T>(statement: &str, work: impl FnOnce(usize) -> Result<T>) -> Option<Result<T>> {
    let outcome = (statement.len() <= SQL_SMALL_BYTES).then(|| work(SQL_SMALL_DEPTH));
    outcome.filter(|outcome| !outcome.as_ref().is_err_and(|error| error.code == TOO_COMPLEX))
}

impl SqlEngine {
    /// `memory_bytes` is what all statements may hold together.
    pub fn new(memory_bytes: usize) -> Result<Self> {
        Ok(Self {
            memory: Arc::new(run::Memory::new(memory_bytes)?),
            workers: Arc::new(worker::Workers::new()),
            sequences: Arc::default(),
        })
    }
}

#[async_trait]
impl Engine for SqlEngine {
    fn check_syntax(&self, statement: &str) -> Result {
        let parse = |depth| syntax::parse_statement(statement, depth).map(drop);
        match if_small(statement, parse).unwrap_or_else(|| worker::on_large_stack(|| parse(SQL_DEPTH_MAX))) {
            // What is refused is refused in its turn.
            Err(error) if error.code != "42601" => Ok(()),
            outcome => outcome,
        }
    }

    async fn prepare(
        &self,
        statement: &str,
        parameters: &[u32],
        context: &Arc<dyn Context>,
    ) -> Result<Arc<dyn Prepared>> {
        Ok(match self.compile(statement, parameters, context).await? {
            compiled::Outcome::Planned(compiled) => {
                Arc::new(prepared::PreparedQuery::new(self.clone(), statement, compiled))
            }
            compiled::Outcome::Explained(explanation) => Arc::new(explanation),
            compiled::Outcome::Definition(written) => {
                Arc::new(definition::PreparedDefinition::new(self.clone(), written))
            }
        })
    }
}
