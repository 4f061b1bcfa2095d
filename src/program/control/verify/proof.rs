//! Reads the servers for a proof that rows differ (rule "busy rows").
//!
//! [`untorn_core::ranges::proof`] has the steps, and the reasons for their order. The continuous
//! check and online repairs use proofs, because neither may ever take a right row for a wrong one.

use super::error::VerifyError;
use super::key_order::KeyOrder;
use super::table::ComparedTable;
use crate::limits::PROOF_QUIET;
use std::collections::HashMap;
use untorn_core::ranges::proof::{Finding, Step, compare};
use untorn_core::record::{Cell, Column, Key, TableSchema};

/// One source's row, in the order of the compared columns. `None` stands for a column that this
/// source lacks, in which the replica may still have older values.
#[derive(Clone)]
pub(super) struct SourceRow {
    pub(super) server: String,
    pub(super) cells: Vec<Option<Cell>>,
}

/// A row that differs, unless its key is busy.
pub(super) struct Unequal {
    pub(super) key: Key,
    pub(super) finding: Finding,
    pub(super) at_source: Option<SourceRow>,
    pub(super) at_replica: Option<Vec<Cell>>,
    discrepancies: Vec<Discrepancy>,
}

/// One way in which a row is unequal.
#[derive(PartialEq)]
pub(super) enum Discrepancy {
    /// Only one side has the row.
    Presence(Finding),
    Value {
        column: usize,
        at_source: Cell,
        at_replica: Cell,
    },
}

impl SourceRow {
    pub(super) fn bytes(&self) -> usize {
        self.cells.iter().flatten().map(length).sum()
    }

    fn discrepancies<'a>(
        &'a self,
        at_replica: &'a [Cell],
    ) -> impl Iterator<Item = Discrepancy> + 'a {
        self.cells.iter().zip(at_replica).enumerate().filter_map(|(column, (cell, own))| {
            let at_source = cell.as_ref().filter(|cell| *cell != own)?.clone();
            Some(Discrepancy::Value { column, at_source, at_replica: own.clone() })
        })
    }
}

impl Unequal {
    pub(super) fn into_entry(self) -> (Key, Vec<Discrepancy>) {
        (self.key, self.discrepancies)
    }
}

impl Discrepancy {
    /// Whether an update may leave this value out. PostgreSQL stores no shorter one outside its row.
    pub(super) fn may_be_unsent(&self) -> bool {
        matches!(self, Self::Value { at_source, .. } if length(at_source) > 20)
    }
}

fn length(cell: &Cell) -> usize {
    if let Cell::Text(text) = cell { text.len() } else { 0 }
}

/// Returns the place of each compared column among the `read` ones.
fn places(compared: &[Column], read: &[Column]) -> Vec<Option<usize>> {
    compared.iter().map(|wanted| read.iter().position(|own| own.name == wanted.name)).collect()
}

impl ComparedTable {
    /// Runs steps of a proof for these sorted keys. `schema` has the compared columns.
    pub(super) async fn find_unequal(
        &self,
        schema: &TableSchema,
        keys: &[Key],
        steps: &[Step],
    ) -> Result<Vec<Unequal>, VerifyError> {
        let mut at_sources = HashMap::new();
        let mut at_replica = HashMap::new();
        let mut at = self.servers.safe()?;
        let incarnations = self.incarnations();
        for step in steps {
            match step {
                Step::AwaitOpenTransactions => self.await_open_transactions().await?,
                Step::ReadSources => at_sources = self.read_at_sources(schema, keys).await?,
                Step::CatchUp => at = self.servers.wait_for_catch_up().await?,
                Step::ReadReplica => {
                    let rows = self.servers.reader.current_rows(schema, keys, at).await?;
                    at_replica
                        .extend(rows.into_iter().filter_map(|it| Some((it.key, it.row?.cells))));
                }
            }
        }

        // A query can see a commit that a failover loses before the stream has sent it. The new
        // primary then passes the awaited position without that commit.
        if self.incarnations() != incarnations {
            return Err(VerifyError::NotReady("a stream has reconnected meanwhile".to_owned()));
        }

        // A server finds a key under any spelling, and returns its own.
        let is_asked = |key: &Key| keys.binary_search(key).is_ok();
        let has_other_spellings = !at_replica.keys().chain(at_sources.keys()).all(is_asked);
        let mut unequal = Vec::new();
        for key in keys {
            let mut rows = at_sources.remove(key).unwrap_or_default();
            let own = at_replica.get(key);
            let finding =
                match compare(own, &rows, |own, row| row.discrepancies(own).next().is_none()) {
                    None => continue,
                    // Which spelling the replica shows is decided as for a shared key.
                    Some(_) if has_other_spellings => Finding::Shared,
                    Some(finding) => finding,
                };
            let at_source = rows.pop();
            let discrepancies = match own.zip(at_source.as_ref()) {
                Some((own, row)) => row.discrepancies(own).collect(),
                None => vec![Discrepancy::Presence(finding)],
            };
            let (key, at_replica) = (key.clone(), at_replica.remove(key));
            unequal.push(Unequal { key, finding, at_source, at_replica, discrepancies });
        }
        Ok(unequal)
    }

    fn incarnations(&self) -> Vec<u64> {
        self.servers.sources.iter().map(|source| source.incarnation()).collect()
    }

    pub(super) async fn await_open_transactions(&self) -> Result<(), VerifyError> {
        if self.servers.wait_for_open_transactions(PROOF_QUIET).await? {
            return Ok(());
        }
        Err(VerifyError::NotReady("a source has a transaction that stays open".to_owned()))
    }

    async fn read_at_sources(
        &self,
        schema: &TableSchema,
        keys: &[Key],
    ) -> Result<HashMap<Key, Vec<SourceRow>>, VerifyError> {
        let sources = self.sources().zip(&self.source_columns).filter(|((_, counts), _)| *counts);
        let reads = sources.map(|((source, _), layout)| async move {
            let order = KeyOrder::new(&schema.columns, layout);
            let keys = Vec::from_iter(keys.iter().map(|key| order.apply(key.clone())));
            let generated = &self.findings.generated;
            let reader = self.servers.rows_of(source, &self.name, Some(&keys), generated);
            let mut found = Vec::new();
            let migrated = || VerifyError::NotReady(format!("{} is being migrated", self.name));
            let Some(mut reader) = reader.await? else {
                return if layout.is_empty() { Ok(found) } else { Err(migrated()) };
            };
            if reader
                .schema()
                .columns
                .iter()
                .any(|read| !layout.contains(read) && !generated.contains(&read.name))
            {
                return Err(migrated());
            }

            let order = KeyOrder::new(&reader.schema().columns, &schema.columns);
            let places = places(&schema.columns, &reader.schema().columns);
            while let Some((page, _)) = reader.next().await? {
                for (key, row) in page {
                    let cells = places.iter().map(|place| row.cells.get((*place)?).cloned());
                    let server = source.name().to_owned();
                    found.push((order.apply(key), SourceRow { server, cells: cells.collect() }));
                }
            }
            Ok(found)
        });

        let mut rows = HashMap::<_, Vec<_>>::new();
        for (key, row) in futures::future::try_join_all(reads).await?.into_iter().flatten() {
            rows.entry(key).or_default().push(row);
        }
        Ok(rows)
    }
}
