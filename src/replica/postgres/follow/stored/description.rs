//! Saves the description of the replica's schema in the staging store, so that a restart need not
//! describe unchanged objects again.
//!
//! The description is only a cache. It is compared with the catalog's fingerprints before it is
//! used, so it does not matter which process has saved it.

use super::format::{ALL, Format, decode, encode};
use crate::follow::Follower;
use crate::tables::catalog_watch::CatalogWatches;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::RecordKind;
use untorn_pg_client::catalog_changes::Summary;
use untorn_schema::Catalog;
use untorn_store::staging::{RecordChanges, Staging};

/// The ID of the header record. The other records have the OIDs of their units.
const HEADER_ID: u64 = u64::MAX;

#[derive(Serialize, Deserialize)]
struct Header {
    format: Format,
    /// untorn's role at the replica. The description depends on it, because this role's objects are
    /// described as having no owner.
    role: String,
    /// The fingerprints of the catalog that was described.
    summary: Summary,
}

/// The description that the staging store contains.
#[derive(Default)]
pub(in crate::follow) struct StoredDescription {
    catalog: Arc<Catalog>,
    /// `None` if nothing is stored.
    summary: Option<Summary>,
}

impl StoredDescription {
    /// Returns `None` if the records are missing or damaged, or belong to another format or role.
    fn decode(records: &BTreeMap<u64, Bytes>, role: &str) -> Option<Self> {
        let header: Header = decode(records.get(&HEADER_ID)?)?;
        if !header.format.is_readable() || header.role != role {
            return None;
        }
        let mut catalog = Catalog::default();
        for (&oid, record) in records.range(..HEADER_ID) {
            catalog.set(oid.try_into().ok()?, Some(decode(record)?));
        }
        Some(Self { catalog: Arc::new(catalog), summary: Some(header.summary) })
    }
}

impl Follower {
    /// Offers the stored description to the first server's catalog watcher, and saves the watcher's
    /// description if it differs.
    pub(crate) async fn sync_description(
        &self,
        staging: &dyn Staging,
        catalogs: &CatalogWatches,
    ) -> Result<(), TabletError> {
        let role = self.first().target.user();
        let mut slot = self.description.lock().await;
        // The value is taken out of its slot. If this call fails or is canceled, the store's
        // contents are unknown, and the next call loads them again.
        let mut stored = match slot.take() {
            Some(stored) => stored,
            None => load_description(staging, role).await?,
        };

        let mut described = None;
        if let Some(schema) =
            catalogs.lock().await.first_mut().and_then(|watch| watch.schema.as_mut())
        {
            if let Some(summary) = &stored.summary {
                schema.describer.offer(&stored.catalog, summary);
            }
            described = schema.describer.complete();
        }

        if let Some((catalog, summary)) = described
            && stored.summary.as_ref() != Some(&summary)
        {
            // Write only the units that have changed.
            let mut changes = RecordChanges::default();
            for (oid, unit) in catalog.changes_since(&stored.catalog) {
                changes.set(ALL, RecordKind::ReplicaUnit, oid.into(), unit.as_ref().map(encode));
            }
            let header = Header { format: Format::current(), role: role.to_owned(), summary };
            changes.set(ALL, RecordKind::ReplicaUnit, HEADER_ID, Some(encode(&header)));
            staging.save_records(changes).await?;
            stored = StoredDescription { catalog, summary: Some(header.summary) };
        }
        *slot = Some(stored);
        Ok(())
    }
}

/// Loads the stored description. If it cannot be used, deletes its records and returns an empty
/// one.
async fn load_description(
    staging: &dyn Staging,
    role: &str,
) -> Result<StoredDescription, TabletError> {
    let records = staging.load_records(ALL, RecordKind::ReplicaUnit).await?;
    if let Some(stored) = StoredDescription::decode(&records, role) {
        return Ok(stored);
    }
    let mut changes = RecordChanges::default();
    for &id in records.keys() {
        changes.set(ALL, RecordKind::ReplicaUnit, id, None);
    }
    staging.save_records(changes).await?;
    Ok(StoredDescription::default())
}
