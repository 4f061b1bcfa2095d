//! Deletes the rows of a server that has dropped a table which other servers still have, if the rows
//! record their server. That server's transaction may have moved them to another table, so they disappear
//! together with its other changes.

use super::alterations::Span;
use crate::error::ReplicaError;
use crate::sessions::all_servers::Sessions;
use crate::state::PostgresReplica;
use crate::statements::source_column::Scope;
use untorn_core::coordinator::{Alteration, Step};
use untorn_store::store::Store;

impl<S: Store> PostgresReplica<S> {
    /// Takes the [`Step::DeleteRows`] within a span. Its rows must have been applied, because they include
    /// the server's last changes to the table.
    pub(crate) async fn delete_dropped_parts(
        &self,
        session: &mut Sessions,
        (from, to): Span,
    ) -> Result<(), ReplicaError> {
        for (_, Alteration { table, steps, .. }) in self.staging.alterations(from, to) {
            for step in steps {
                let Step::DeleteRows { stream } = step else { continue };
                // The server may have created the table again, or all others may have dropped it too.
                let is_gone = self.incomplete.hidden().contains(&(table, stream));
                let remains = self.copied_bases.lock().keys().any(|(other, _)| *other == table);
                if !is_gone || !remains || !session.first().is_writer(table, stream).await? {
                    continue;
                }
                let info = self.table_info(session, table, 0, self.options.missing).await?;
                let own = Scope::of(&info, stream)?;
                let replica = session.first();
                replica.forget_displaced(&info, &own).await?;
                replica.delete_scope(&info, &own).await?;
                replica.restore_all(&info).await?;
            }
        }
        Ok(self.incomplete.refresh_overlaps(session, &self.sources()).await?)
    }
}
