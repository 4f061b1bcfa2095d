//! Detects that two source servers had the same key.
//!
//! Unless each server's row is kept ([`super::shared_keys`], [`super::source_column`]), a write
//! replaces the other server's row. The evidence is an INSERT whose key already exists. The
//! transaction then commits only if a copy replaces the table ([`crate::state::conflicts`]).
//!
//! `untorn.key_overlaps` lists the tables in which a key has been on two of the replica's servers
//! ([`super::key_holders`]). Such a record stays until a copy replaces the table.

use super::change::not_locked;
use super::sql::{delete, existing_keys, insert_unless_conflicting, parameters};
use crate::SharedKeyRules;
use crate::comparisons::backfills::load_backfills;
use crate::error::StatementError;
use crate::rows::changes::ColumnarRows;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use tokio_postgres::Row;
use untorn_api::tablet::Sources;
use untorn_api::tablet::schema::{RowFindings, TableProblems};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Key, SourceTabletId};
use untorn_pg_client::Failure;

impl ReplicaSession {
    /// Returns for each row whether `query` finds it. Like [`existing_keys`], the query must take
    /// the key columns as parameters, and return the 1-based `number` of each row that it finds.
    pub(crate) async fn find_rows(
        &mut self,
        rows: &ColumnarRows,
        query: &str,
    ) -> Result<Vec<bool>, StatementError> {
        let numbers = self.query(query, &parameters(rows, rows.info.key.iter().copied())).await;
        Ok(mask_of(&numbers.map_err(StatementError::at(query))?, rows.count))
    }

    /// Returns for each row whether a source has inserted it under a key that the table has.
    pub(crate) async fn existing_inserts(
        &mut self,
        rows: &ColumnarRows,
    ) -> Result<Vec<bool>, StatementError> {
        let mut mask = rows.inserted();
        if mask.contains(&true) {
            let subset = mask.contains(&false).then(|| rows.subset(&mask));
            let inserted = subset.as_ref().unwrap_or(rows);
            let exist = self.find_rows(inserted, &existing_keys(inserted)).await?;
            narrow_mask(&mut mask, exist);
        }
        Ok(mask)
    }

    /// Records an overlap if any key that a source inserted already exists. Call it before these
    /// rows are written.
    pub(crate) async fn check_inserted_keys(
        &mut self,
        rows: &ColumnarRows,
    ) -> Result<(), StatementError> {
        let info = &rows.info;
        // An overlap needs two writers, and loses nothing if each server's row is kept.
        if self.writer_count(info.schema.table) < 2
            || info.sources.is_some()
            || info.keeps_versions()
        {
            return Ok(());
        }
        let index = self.existing_inserts(rows).await?.iter().position(|exists| *exists);
        match index.and_then(|index| rows.keys().nth(index)) {
            Some(key) => self.note_overlap(info, &key).await,
            None => Ok(()),
        }
    }

    /// Writes the rows that a source has inserted into a table on Citus, except those whose keys
    /// exist. A lookup would send all keys to every shard. Returns the rows that remain to be
    /// written, or `None` if all do.
    pub(super) async fn insert_new_keys(
        &mut self,
        rows: &ColumnarRows,
    ) -> Result<Option<ColumnarRows>, StatementError> {
        let info = &rows.info;
        if self.writer_count(info.schema.table) < 2 || info.key.is_empty() || !rows.has_inserted() {
            return Ok(None);
        }
        let mut is_written = rows.inserted();
        let inserted = rows.subset(&is_written);
        let statement = insert_unless_conflicting(&inserted);
        let values = parameters(&inserted, inserted.column_indexes());
        let numbers = self.query(&statement, &values).await;
        let found = mask_of(&numbers.map_err(StatementError::at(&statement))?, inserted.count);
        narrow_mask(&mut is_written, found);
        Ok(Some(rows.without(&is_written)))
    }

    /// Deletes the rows that another source server's copy has written under these keys, and records
    /// the overlap if there were any.
    pub(crate) async fn free_keys(
        &mut self,
        stream: SourceTabletId,
        keys: &ColumnarRows,
    ) -> Result<(), StatementError> {
        if keys.info.sources.is_some() {
            return self.claim(&keys.info, stream, vec![keys]).await;
        }
        self.check_inserted_keys(keys).await?;
        self.run(&delete(keys), &parameters(keys, keys.column_indexes())).await.map(drop)
    }

    /// Records that a source inserted a key that the table already had.
    pub(crate) async fn note_overlap(
        &mut self,
        info: &TableInfo,
        key: &Key,
    ) -> Result<(), StatementError> {
        if self.writer_count(info.schema.table) < 2 || info.sources.is_some() {
            return Ok(());
        }
        self.record_overlap(info, key).await?;
        let lost = || (info.schema.name.clone(), printable(key));
        self.lost_rows.entry(info.schema.table).or_insert_with(lost);
        Ok(())
    }

    pub(super) async fn record_overlap(
        &mut self,
        info: &TableInfo,
        key: &Key,
    ) -> Result<(), StatementError> {
        let statement = "INSERT INTO untorn.key_overlaps \
                         VALUES ($1, $2, pg_catalog.left($3, 200)) ON CONFLICT DO NOTHING";
        if self.is_early() {
            // An earlier transaction that is not applied yet may still delete the row.
            return Err(not_locked(statement.to_owned()));
        }
        self.records.are_findings_known = false;
        let key = printable(key);
        self.run(statement, &[&i64::from(info.schema.table.0), &info.schema.name, &key])
            .await
            .map(drop)
    }
}

impl Sessions {
    /// Whether nothing that [`Self::changed_findings`] reads has changed since its last call.
    pub(crate) fn are_findings_known(&mut self) -> bool {
        self.iter_mut().all(|session| session.records.are_findings_known)
    }

    /// Returns a problem for each table that shows one of several different rows with one key.
    pub(crate) async fn conflicts(
        &mut self,
        sources: &Sources,
        configured: &SharedKeyRules,
    ) -> Result<TableProblems, Failure> {
        let problem = if self.has_distribution() { collision_problem } else { problem };
        let mut conflicts = TableProblems::new();
        for server in 0..self.count() {
            let session = self.at(server);
            if sources.has_column {
                conflicts.extend(session.displaced_problems(sources).await?);
            }
            let rules = session.version_rules(configured).await?;
            conflicts.extend(session.differing_versions(sources, &rules).await?);
            for (table, key) in session.lost_rows.values() {
                conflicts.insert(table.clone(), problem(table, key));
            }
        }
        Ok(conflicts)
    }

    /// Reads what untorn's tables say about the rows. Returns `None` if nothing has changed since
    /// the last call.
    pub(crate) async fn changed_findings(
        &mut self,
        sources: &Sources,
        configured: &SharedKeyRules,
    ) -> Result<Option<RowFindings>, Failure> {
        if self.are_findings_known() {
            return Ok(None);
        }
        let problem = if self.has_distribution() { collision_problem } else { problem };
        // An overlap explains a missing row, and replaces its problem.
        let mut findings = RowFindings::default();
        for session in self.iter_mut() {
            findings.problems.extend(session.missing_row_problems(sources).await?);
        }
        self.first().add_comparisons(&mut findings).await?;
        findings.backfills = load_backfills(&self.first().sql).await?;
        let RowFindings { problems, rules, .. } = &mut findings;
        for session in self.iter_mut() {
            if sources.has_column {
                problems.extend(session.displaced_problems(sources).await?);
            }
            let own_rules = session.version_rules(configured).await?;
            problems.extend(session.differing_versions(sources, &own_rules).await?);
            rules.extend(own_rules);
        }
        for session in self.iter_mut() {
            for row in session.query("SELECT name, key FROM untorn.key_overlaps", &[]).await? {
                let table: &str = row.get("name");
                problems.insert(table.to_owned(), problem(table, row.get("key")));
            }
        }

        // Set the flags only after all servers have answered, so that a failed call is repeated in
        // full.
        for session in self.iter_mut() {
            session.records.are_findings_known = true;
        }
        Ok(Some(findings))
    }
}

/// Returns for each of `count` rows whether its 1-based `number` is among the `found` ones.
fn mask_of(found: &[Row], count: u64) -> Vec<bool> {
    let mut mask = vec![false; count as usize];
    for row in found {
        let index = usize::try_from(row.get::<_, i64>("number") - 1).ok();
        if let Some(is_found) = index.and_then(|index| mask.get_mut(index)) {
            *is_found = true;
        }
    }
    mask
}

/// Replaces the entries of `mask` that are set with the `results` for their rows.
fn narrow_mask(mask: &mut [bool], results: Vec<bool>) {
    for (entry, result) in mask.iter_mut().filter(|is_set| **is_set).zip(results) {
        *entry = result;
    }
}

/// Reports an overlap in a replica with a distribution column.
fn collision_problem(table: &str, key: &str) -> Problem {
    let message = format!(
        "two source servers have used key {key} in table {table}, and each replica server can \
         show only one row with that key"
    );
    let remedy = "at the sources, add the distribution column to the primary key, or renumber the \
                  rows and give each server's sequence its own values; then copy the table again";
    Problem::new(Kind::KeyOverlap, message).with_remedy(remedy).with_recopy(table)
}

fn problem(table: &str, key: &str) -> Problem {
    let message = format!(
        "a source server inserted key {key} into table {table} while another had it, and the \
         replica cannot keep both rows"
    );
    Problem::new(Kind::KeyOverlap, message)
        .with_remedy(
            "first make sure that each key is on only one server, or name the server whose rows \
             count in [[source.shared]] and restart; then copy the table again",
        )
        .with_recopy(table)
}

/// Formats a key in ASCII, which every server encoding supports.
pub(super) fn printable(key: &Key) -> String {
    format!("{key:?}").chars().map(|c| if c.is_ascii() { c } else { '?' }).collect()
}
