//! Finds the tables that one server sends while they are unlogged at another.
//!
//! No publication lists an unlogged table, so the built-in store would show only the other servers'
//! rows. An incident makes reads of the table fail instead, also while that server is down.

use super::{SourceDefinitions, TableChecker};
use std::sync::Arc;
use untorn_core::definition::TableDefinition;
use untorn_core::problem::Problem;

/// A server's unlogged tables.
pub(super) struct UnloggedTables {
    /// The definitions after which they were listed. Any change of the catalog replaces that `Arc`.
    listed_for: Arc<[TableDefinition]>,
    names: Vec<String>,
}

impl TableChecker {
    /// Lists the unlogged tables of each server whose catalog has changed, and tells the leader.
    pub(super) async fn report_unlogged_tables(&mut self) -> Result<(), Problem> {
        if self.replica().is_some() || self.streams.len() < 2 {
            return Ok(());
        }
        for (name, SourceDefinitions { context, stream, tables, .. }) in self.definitions.clone() {
            let known = self.unlogged.get(&name);
            let mut created = Vec::new();
            // A failed query is repeated at the next check. The stream reports the outage.
            if known.is_none_or(|known| !Arc::ptr_eq(&known.listed_for, &tables))
                && let Some(wal) = context.source.wal()
                && let Ok(unsent) = wal.unsent().await
            {
                let names = unsent.unlogged_tables;
                if let Some(known) = known {
                    created.extend(names.iter().filter(|it| !known.names.contains(*it)).cloned());
                }
                self.unlogged.insert(name.clone(), UnloggedTables { listed_for: tables, names });
            }

            let names = self.unlogged.get(&name).map(|it| it.names.clone()).unwrap_or_default();
            if names.is_empty() {
                continue;
            }
            let reported = self.view.leader.update(move |coordinator, now| {
                coordinator.handle_unlogged_tables(now, stream, &names, &created)
            });
            reported.await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
