//! The tables of the servers, as far as they are known.

use super::PostgresTablet;
use super::table_parts::seen_tables;
use crate::record::{TableId, TableSchema};
use crate::tablet::TabletError;
use crate::tablet::postgres::error::ReplicaError;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::tables::find::{Lineage, MissingPolicy};
use crate::tablet::postgres::tables::shape::{ShapeCache, TableShape, newest};
use crate::tablet::store::Store;
use std::sync::Arc;

impl<S: Store> PostgresTablet<S> {
    pub(crate) fn shapes(&self) -> ShapeCache {
        Arc::clone(&self.shapes.lock())
    }

    pub(crate) fn learn_shape(&self, shape: TableShape) {
        let mut shapes = self.shapes.lock();
        let id = (shape.schema.table, shape.schema.version);
        Arc::make_mut(&mut shapes).insert(id, Arc::new(shape));
    }

    /// What is known of the server's tables may have changed.
    pub(crate) fn forget_shapes(&self) {
        *self.shapes.lock() = ShapeCache::default();
    }

    /// Finds tables at the server. Version 0 is the newest that is known here, or its key alone: that is enough for deletes.
    pub(crate) async fn find_shapes(
        &self,
        session: &mut Sessions,
        tables: &[(TableId, u32)],
        missing: MissingPolicy,
    ) -> Result<(), ReplicaError> {
        let learned = self.staging.learned().await?;
        let create_types = self.create_types.lock().clone();
        for &(table, version) in tables {
            let wanted = |schema: &&TableSchema| schema.table == table && (version == 0 || schema.version == version);
            let Some(schema) = learned.iter().filter(wanted).max_by_key(|schema| schema.version) else {
                let what = format!("a staged row is of table {table} version {version}, whose shape is not known");
                return Err(TabletError::Poisoned(what).into());
            };
            let versions = learned.iter().filter(|other| other.table == table);
            let mut found =
                session.find_shape(schema, version, missing, &Lineage::of(schema, &learned, &create_types)).await?;
            let seen = seen_tables(&self.staging);
            let others = learned.iter().filter(|other| seen.contains(&other.table));
            found.check_apart(others).map_err(|problem| TabletError::Refused(problem.at(session.label())))?;
            found.compare_with(versions);
            found.awaited = self.incomplete.awaits_rows(table);
            self.learn_shape(found);
        }
        Ok(())
    }

    /// A shape, found if it is not known.
    pub(crate) async fn shape(
        &self,
        session: &mut Sessions,
        table: TableId,
        version: u32,
        missing: MissingPolicy,
    ) -> Result<Arc<TableShape>, ReplicaError> {
        if !self.shapes().contains_key(&(table, version)) {
            self.find_shapes(session, &[(table, version)], missing).await?;
        }
        let shapes = self.shapes();
        let found = shapes.get(&(table, version)).or_else(|| newest(&shapes, table));
        let gone = || TabletError::Poisoned(format!("the shape of table {table} version {version} is gone"));
        Ok(Arc::clone(found.ok_or_else(gone)?))
    }
}
