//! Makes the tables unreadable whose rows a source does not send (rule "unreadable").
//!
//! A table gets its mark in the transaction that creates it, makes it unlogged or hides its last
//! part, and loses it in the one that writes its copy.

use super::Follower;
use crate::error::ReplicaError;
use crate::sessions::all_servers::Sessions;
use crate::state::table_parts::{PartSwitch, visible_tables};
use crate::tables::names::quoted;
use std::collections::BTreeSet;
use untorn_core::record::TableId;
use untorn_pg_client::{Failure, Sql};
use untorn_schema::unreadable::{Cause, Coverage, Marks, followed};
use untorn_schema::{Catalog, SchemaInputs, Stage};

/// Marks the partitioned tables that lack a partition after a migration. Citus has no mirrors.
pub(super) async fn mark_partial(
    sql: &mut Sql,
    inputs: &SchemaInputs,
    (initial, stage): (&Catalog, &Stage),
    replica: &Catalog,
) -> Result<(), Failure> {
    let marks = Marks::load(sql).await?;
    let marked = marks.tables(Cause::Partial);
    let coverage = Coverage {
        sources: &inputs.catalogs,
        replica,
        published: &inputs.published,
        marked: &marked,
    };
    let wanted = coverage.partial(initial, stage);
    marks.set(sql, Cause::Partial, &wanted).await
}

impl Follower {
    /// Whether any source sends rows of the table with this quoted name.
    pub(crate) fn is_published(&self, table: &str) -> bool {
        self.state.lock().published.contains_key(table)
    }

    /// Returns the quoted names of these tables.
    async fn names_of(&self, tables: &BTreeSet<TableId>) -> Result<BTreeSet<String>, Failure> {
        let schemas = self.staging.known_schemas().await.map_err(Failure::connection)?;
        let schemas = schemas.iter().filter(|schema| tables.contains(&schema.table));
        Ok(schemas.map(|schema| quoted(&schema.name)).collect())
    }

    /// Brings a server's marks up to date, at the end of a migration.
    pub(super) async fn update_marks(
        &self,
        sql: &mut Sql,
        inputs: &SchemaInputs,
        replica: &Catalog,
    ) -> Result<(), Failure> {
        let marks = Marks::load(sql).await?;
        let marked = marks.tables(Cause::Unsent);
        let coverage = Coverage {
            sources: &inputs.catalogs,
            replica,
            published: &inputs.published,
            marked: &marked,
        };
        // Usually every table is published, so the copies need not be listed.
        if coverage.unsent(&BTreeSet::new()).is_empty() {
            return Ok(());
        }
        let visible = self.names_of(&visible_tables(&*self.staging)).await?;
        let unsent = coverage.unsent(&visible);
        let mut wanted = followed(sql, &(&unsent - &marked)).await?;
        wanted.extend(&unsent & &marked);
        marks.set(sql, Cause::Unsent, &wanted).await
    }

    /// Marks the tables that these switches hide because they are excluded now. No migration
    /// accompanies that, and the next rows may have moved out of such a table.
    pub(crate) async fn mark_excluded(
        &self,
        sessions: &mut Sessions,
        parts: &[PartSwitch],
    ) -> Result<(), ReplicaError> {
        let leaving = parts.iter().filter(|part| !part.is_visible);
        let leaving = BTreeSet::from_iter(leaving.map(|part| part.table));
        if leaving.is_empty() {
            return Ok(());
        }
        let visible = visible_tables(&*self.staging);
        let mut excluded = &self.names_of(&leaving).await? - &self.names_of(&visible).await?;
        if excluded.is_empty() {
            return Ok(());
        }

        // The next migration marks a table that has left the publication while untorn was running.
        self.machine().unsettle();
        excluded.retain(|table| !self.is_published(table));
        if excluded.is_empty() {
            return Ok(());
        }
        // The kept rows of a removed source stay readable.
        let catalogs = self.schemas_for(&[]).await.catalogs;
        excluded.retain(|table| catalogs.values().any(|catalog| catalog.has_named(table)));
        for session in sessions.iter_mut() {
            let marks = Marks::load(&session.sql).await?;
            let wanted = &marks.tables(Cause::Unsent) | &excluded;
            marks.set(&mut session.sql, Cause::Unsent, &wanted).await?;
        }
        Ok(())
    }
}
