//! Keeps following the objects that the caller renames at the replica.
//!
//! The ledger knows objects by name. Unless their entries move too, renamed objects would count as
//! the replica's own.

use crate::catalog::Catalog;
use crate::describe::Describer;
use crate::ledger::{Ledger, PROVISIONAL_COMMENT};
use crate::object::{Id, Kind};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql};

/// The replica's schema before some of its objects are renamed.
pub struct Renaming {
    describer: Describer,
    before: Arc<Catalog>,
}

impl Renaming {
    /// Begins in the open transaction.
    pub async fn begin(sql: &mut Sql, mut describer: Describer) -> Result<Self, Failure> {
        let before = describer.describe(sql).await?;
        Ok(Self { describer, before })
    }

    /// Whether an object of this quoted name existed that did not come from a source.
    pub async fn is_own(&self, sql: &mut Sql, name: &str) -> Result<bool, Failure> {
        let ledger = Ledger::load(sql, Some(&[name].into())).await?;
        let schema = self.before.select(|_, unit| unit.name.as_deref() == Some(name));
        let mut children = schema.children(name);
        let is_provisional = children.any(|(_, child)| child.has_part(PROVISIONAL_COMMENT));
        let kinds = [Kind::Table, Kind::View, Kind::MaterializedView, Kind::Sequence, Kind::Type];
        let mut ids = kinds.into_iter().map(|kind| Id::new("", kind, name));
        Ok(!is_provisional && ids.any(|id| schema.has(&id) && !ledger.has(&id)))
    }

    /// Records the new names.
    pub async fn finish(mut self, sql: &mut Sql) -> Result<(), Failure> {
        let after = self.describer.describe(sql).await?;
        let names = self.before.changed_names(&after);
        let mut ledger =
            Ledger::load(sql, Some(&names.iter().map(|name| &**name).collect())).await?;
        let changed = |catalog: &Catalog| {
            catalog.select(|_, unit| unit.top_names().any(|name| names.contains(name)))
        };
        ledger.note_renames(&changed(&self.before), &changed(&after));
        ledger.save(sql).await
    }
}
