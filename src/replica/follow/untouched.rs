//! Keeps what is known about the tables that a migration leaves alone.
//!
//! The transaction that ends a hold clears the cache of tables, and looking one up takes five queries. With hundreds of
//! busy tables, that would delay their rows far longer than the migration does.

use super::Span;
use crate::state::{PostgresReplica, ServerState};
use crate::tables::info::TableCache;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_api::tablet::Sources;
use untorn_core::record::TableId;
use untorn_schema::Catalog;
use untorn_store::store::Store;

/// The cache before a migration, and what it depends on.
pub(crate) struct KnownTables {
    cache: TableCache,
    catalog: Arc<Catalog>,
    sources: Arc<Sources>,
    triggers: i64,
}

impl<S: Store> PostgresReplica<S> {
    /// Returns `None` if nothing may be kept.
    pub(crate) fn known_tables(&self, server: &mut ServerState) -> Option<KnownTables> {
        let follower = self.follower.as_ref()?;
        if follower.state.lock().concessions.tables().next().is_some()
            || !self.incomplete.emptied().is_empty()
        {
            return None;
        }
        let catalog = Arc::clone(&follower.state.lock().migrated);
        Some(KnownTables {
            sources: self.sources(),
            cache: self.table_cache(),
            catalog,
            triggers: server.session.as_mut()?.first().triggers_hash()?,
        })
    }

    /// Caches the tables again that the committed transaction of this span has neither changed nor copied.
    pub(crate) fn keep_untouched(
        &self,
        server: &mut ServerState,
        before: &KnownTables,
        (from, to): Span,
    ) {
        let Some(after) = self.known_tables(server) else { return };
        if before.triggers != after.triggers || before.sources != after.sources {
            return;
        }
        // A column's information also depends on its type's definition.
        if before.catalog.has_other_types_than(&after.catalog) {
            return;
        }
        let changed = before.catalog.changed_names(&after.catalog);
        let switches =
            self.staging.switches().into_iter().filter(|(.., switch)| switch.position > from);
        let mut touched: BTreeSet<TableId> = switches.map(|(table, ..)| table).collect();
        touched.extend(
            self.staging.alterations(from, to).iter().map(|(_, alteration)| alteration.table),
        );
        let mut kept = (*before.cache).clone();
        kept.retain(|(table, _), info| {
            // The others also depend on the definitions of partitions and functions.
            let is_plain = !info.partitioned && !info.has_check_functions && !info.awaits_copy;
            is_plain && !touched.contains(table) && !changed.contains(&info.quoted)
        });
        self.set_table_cache(Arc::new(kept));
    }
}
