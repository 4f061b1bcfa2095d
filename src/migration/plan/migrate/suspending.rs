//! [Suspends](crate::suspended) the views and functions that would give wrong results once the rows
//! have caught up.

use super::attempt;
use super::passes::{Abort, Migration};
use crate::goal::{Goal, Stage};
use crate::object::{Kind, Object};
use crate::positional::misreading;
use crate::suspended::{is_suspended, suspended};
use std::collections::BTreeSet;

const REORDERED: &str =
    "it depends on an order of columns that the replica lacks; see untorn verify --schema";

const OUTDATED: &str = "the replica lacks its new definition; see untorn verify --schema";

impl Migration<'_> {
    /// Suspends in the goal what depends on an order of columns that the replica lacks.
    pub(super) fn suspend_misreading(&self, goal: &mut Goal) -> Result<(), Abort> {
        if !matches!(self.stage, Stage::CaughtUp) {
            return Ok(());
        }
        let catalog = self.describer.catalog();
        let mut readers = misreading(&self.inputs.catalogs, catalog);
        readers.retain(|id| !matches!(id.kind, Kind::Column | Kind::Type));
        if readers.is_empty() {
            return Ok(());
        }

        let mut outside = BTreeSet::new();
        for (id, known) in catalog.objects() {
            if readers.contains(&id) && !self.replica.has(id) && !is_suspended(known) {
                outside.insert(id.name.clone());
            }
        }
        if !outside.is_empty() {
            return Err(Abort::OutOfScope(outside));
        }

        for id in readers {
            let Some(wanted) = self.merged.wanted.get(id) else { continue };
            let known = self.replica.get(id).filter(|known| is_suspended(known));
            match suspended(id, known.unwrap_or(wanted), REORDERED) {
                Some(replacement) => goal.schema.put(id, &replacement),
                None => goal.schema.retain(|other, _| other != id),
            }
        }
        Ok(())
    }

    /// Suspends the views whose steps have failed, and the functions whose successors wait for own
    /// objects. That drops no dependent, so nothing can be in its way.
    pub(super) async fn suspend_outdated(&mut self) -> Result<(), Abort> {
        let mut statements = Vec::new();
        for id in self.failures.keys() {
            let Some(known) = self.replica.get(id).filter(|it| !is_suspended(it)) else { continue };
            let is_outdated = match id.kind {
                Kind::View => true,
                Kind::Function => {
                    self.own.waiting.contains_key(&id.to_string())
                        && self.has_namesake(id)
                        && !may_examine_rows(known)
                }
                _ => false,
            };
            if is_outdated && let Some(replacement) = suspended(id, known, OUTDATED) {
                statements.push(replacement.definition);
            }
        }

        for statement in &statements {
            attempt(self.sql, statement).await?.ok();
        }
        if !statements.is_empty() {
            self.describer.end_focus();
            self.replica = self.describe(&[]).await?;
        }
        Ok(())
    }
}

/// Whether an index or a generated column may call a function, so that rows would be rejected.
fn may_examine_rows(function: &Object) -> bool {
    function.mentions("IMMUTABLE")
}
