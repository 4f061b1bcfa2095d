//! Deletes the rows of removed sources from a PostgreSQL replica, if the inventory says so.
//!
//! The tables that only removed sources had are emptied. Those that others share need a rebuild.
//! Nothing else can tell a row's source in every table, and removes all those rows together.

use crate::admin::Inspect;
use crate::config::inventory::{Inventory, RemovedRows};
use crate::config::{DaemonConfig, SourceConfig};
use crate::limits::REMOVED_SLOT_INTERVAL;
use crate::status::notices::Notices;
use std::sync::Arc;
use tokio::time::sleep;
use untorn_applier::Inspector;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::split_table_name;

/// Runs for as long as the daemon does, because a standby may become the leader at any time.
pub async fn delete_removed_rows(config: DaemonConfig, daemon: Arc<dyn Inspect>, notices: Notices) {
    let Some(file) = &config.file else { return };
    loop {
        let mut obstacle = None;
        if let Ok(Some(inventory)) = Inventory::read(file)
            && !inventory.former_sources.is_empty()
            && let Ok(applier) = daemon.applier()
        {
            obstacle = delete_if_wanted(&inventory, &applier).await.err();
            replace_shared_tables(&config.source, &applier).await;
        }
        notices.set("removed rows", Vec::from_iter(obstacle));
        sleep(REMOVED_SLOT_INTERVAL).await;
    }
}

/// Lets the new provider of a shared table replace the removed one's rows. Only one source's rows of
/// such a table count, so keeping a source's rows does not apply to them.
async fn replace_shared_tables(source: &SourceConfig, applier: &Inspector) {
    let SourceConfig::Postgres(source) = source else { return };
    let is_shared = |table: &String| {
        let Some((schema, name)) = split_table_name(table) else { return false };
        let mut rules = source.tablets.iter().flat_map(|server| &server.tables.shared);
        rules.any(|(pattern, _)| pattern.matches(&schema, name))
    };
    let waiting = applier.query(|log, _| log.removal_problems()).await.unwrap_or_default();
    for table in waiting.iter().filter_map(|problem| problem.table.as_ref()) {
        if is_shared(table) {
            applier.accept_table(table).await.ok();
        }
    }
}

async fn delete_if_wanted(inventory: &Inventory, applier: &Inspector) -> Result<(), Problem> {
    let Ok(with_rows) = applier.query(|log, _| log.removed_with_rows()).await else {
        return Ok(());
    };
    let is_deleted = |name: &String| {
        inventory.former(name).is_some_and(|source| source.rows == Some(RemovedRows::Delete))
    };
    let (deleted, kept): (Vec<_>, Vec<_>) = with_rows.into_iter().partition(is_deleted);
    if deleted.is_empty() {
        return Ok(());
    }

    let deleted = deleted.join(", ");
    let remaining = |cause: &str| {
        let message = format!("the rows of the removed source {deleted} remain, because {cause}");
        Problem::new(Kind::ServerRemoval, message)
    };
    if !kept.is_empty() {
        let cause = format!("those of {} would be deleted with them", kept.join(", "));
        return Err(remaining(&cause).with_remedy("choose the same for all removed sources"));
    }

    // The errors that are ignored mean that the leader has exited. The next one tries again.
    let Ok(emptied) = applier.empty_abandoned_tables().await else { return Ok(()) };
    emptied.map_err(|cause| remaining(&cause).with_remedy("untorn keeps trying"))?;
    let Ok(Some(_)) = applier.rows_deleted_by_copy(None, None).await else { return Ok(()) };

    // The log forgets these rows with the entry that begins the rebuild, so there is only one.
    tracing::info!(sources = deleted, "rebuilding the replica without the removed sources");
    match applier.recopy_without_removed_rows(None, None).await {
        Ok(Err(refusal)) => Err(remaining(&format!("a rebuild cannot begin: {refusal}"))),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}
