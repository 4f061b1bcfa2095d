//! Giving up a refused transaction: which later ones wrote rows that it wrote.

use crate::coordinator::{Decided, Work};
use crate::limits::REPLICA_RUN_BYTES;
use crate::record::{Key, TableId, TransactionId};
use crate::tablet::engine::Cursor;
use crate::tablet::postgres::state::{PostgresTablet, RefusedTransaction, ServerState};
use crate::tablet::store::Store;
use crate::tablet::{SkipEffects, TabletError};
use rustc_hash::FxHashSet;
use std::collections::BTreeSet;
use std::sync::Arc;

type Row = (TableId, Key);

impl<S: Store> PostgresTablet<S> {
    /// Marks the refused transaction as given up, and returns what it affects.
    pub(crate) async fn give_up(
        &self,
        server: &mut ServerState,
        transaction: TransactionId,
    ) -> Result<SkipEffects, TabletError> {
        let is_refused = |refused: &RefusedTransaction| commit_of(&refused.work, refused.number) == Some(transaction);
        let Some(RefusedTransaction { number, work }) = server.refused.take_if(|refused| is_refused(refused)) else {
            return Err(TabletError::Refused(format!("transaction {transaction} is not refused right now").into()));
        };
        let rows: FxHashSet<Row> = self.rows(&work, number).await?.into_iter().collect();
        let mut dependents = Vec::new();
        for later in number + 1..work.len() {
            let Some(transaction) = commit_of(&work, later) else { continue };
            if self.rows(&work, later).await?.iter().any(|row| rows.contains(row)) {
                dependents.push(transaction);
            }
        }
        server.skip.insert(transaction);
        let written: FxHashSet<TableId> = rows.iter().map(|(table, _)| *table).collect();
        let schemas = self.staging.learned().await?.into_iter().filter(|schema| written.contains(&schema.table));
        let tables: BTreeSet<String> = schemas.map(|schema| schema.name).collect();
        Ok(SkipEffects { tables: tables.into_iter().collect(), dependents })
    }

    /// The rows that a decision's transaction wrote.
    async fn rows(&self, work: &Arc<[Decided]>, number: usize) -> Result<Vec<Row>, TabletError> {
        let (mut rows, mut at) = (Vec::new(), Cursor::at(number));
        while at.decision == number {
            let written = |staged: &[crate::tablet::engine::StagedWrites<'_>]| {
                let writes = staged.iter().flat_map(|staged| &staged.writes);
                Ok(writes
                    .map(|write| (write.table, Key(bytes::Bytes::copy_from_slice(write.key.0))))
                    .collect::<Vec<_>>())
            };
            let (more, next) =
                self.staging.staged(Arc::clone(work), at, number + 1, REPLICA_RUN_BYTES, written).await?;
            rows.extend(more);
            at = next;
        }
        Ok(rows)
    }
}

fn commit_of(work: &[Decided], number: usize) -> Option<TransactionId> {
    match work.get(number).map(|decided| &decided.work) {
        Some(Work::Commit { transaction, .. }) => Some(*transaction),
        _ => None,
    }
}
