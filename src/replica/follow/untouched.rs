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

/// The cache before a migration, and what it depends on.
pub(crate) struct KnownTables {
    cache: TableCache,
    catalogs: Vec<Arc<Catalog>>,
    sources: Arc<Sources>,
    triggers: Vec<i64>,
}

impl PostgresReplica {
    /// Returns `None` if nothing may be kept.
    pub(crate) fn known_tables(&self, server: &mut ServerState) -> Option<KnownTables> {
        let follower = self.follower.as_ref()?;
        if follower.state.lock().concessions.tables().next().is_some()
            || !self.incomplete.emptied().is_empty()
        {
            return None;
        }
        let catalogs = follower
            .servers
            .iter()
            .map(|server| Arc::clone(&server.schema.lock().migrated))
            .collect();
        Some(KnownTables {
            sources: self.sources(),
            cache: self.table_cache(),
            catalogs,
            triggers: server
                .session
                .as_mut()?
                .iter_mut()
                .map(|session| session.triggers_hash())
                .collect::<Option<_>>()?,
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
        let mut changed = BTreeSet::new();
        for (old, new) in before.catalogs.iter().zip(&after.catalogs) {
            // A column's information also depends on its type's definition.
            if old.has_other_types_than(new) {
                return;
            }
            changed.extend(old.changed_names(new));
        }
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
