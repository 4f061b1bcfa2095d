//! Updates the ledger when the replica renames objects outside a migration. The caller runs its own
//! statements between `Renaming::begin` and `Renaming::finish`, in one transaction.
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
    /// Describes the replica before the renames, in the open transaction.
    pub async fn begin(sql: &mut Sql, mut describer: Describer) -> Result<Self, Failure> {
        let before = describer.describe(sql).await?;
        Ok(Self { describer, before })
    }

    /// Whether this quoted name belonged to one of the replica's own objects before the renames.
    pub async fn is_own(&self, sql: &mut Sql, name: &str) -> Result<bool, Failure> {
        let ledger = Ledger::load(sql, Some(&[name].into())).await?;
        let schema = self.before.select(|_, unit| unit.name.as_deref() == Some(name));
        let mut children = schema.children(name);

        // A table that untorn has created for rows may not be in the ledger yet.
        let is_provisional = children.any(|(_, child)| child.has_part(PROVISIONAL_COMMENT));
        let kinds = [Kind::Table, Kind::View, Kind::MaterializedView, Kind::Sequence, Kind::Type];
        let mut ids = kinds.into_iter().map(|kind| Id::new("", kind, name));
        Ok(!is_provisional && ids.any(|id| schema.has(&id) && !ledger.has(&id)))
    }

    /// Describes the replica again, and moves the ledger's entries to the new names.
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
