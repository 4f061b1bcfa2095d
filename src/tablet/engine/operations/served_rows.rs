//! The tablet's rows as a copy for a next replica, and where that one's stream begins.

use crate::coordinator::ReadPoint;
use crate::proto::cdc::{GetRowsRequest, GetRowsResponse, KeyedRow, Schema, SubscribeResponse};
use crate::record::{HybridTime, Key, OpId, TableSchema};
use crate::tablet::engine::parts::read;
use crate::tablet::engine::parts::shared::Shared;
use crate::tablet::engine::parts::step::Step;
use crate::tablet::engine::parts::wal::{TERM, key_record, schema_record};
use crate::tablet::engine::state::TabletState;
use crate::tablet::store::Store;
use crate::tablet::{ReadRequest, Result, TabletError};

/// How a request for rows is answered.
pub(crate) enum Served {
    Schemas(Vec<Schema>),
    Page(TableSchema, ReadRequest),
}

impl<S: Store> TabletState<S> {
    /// Whether a new reader cannot do with the WAL alone. Of tables of one's own it could, but another tablet may make it copy, at a
    /// time whose versions are gone here.
    pub(crate) fn needs_copy(&self) -> bool {
        !self.options.wal || self.shared.has_copies() || self.local_applied > HybridTime::MIN
    }

    /// A reader begins at the WAL's end, unless the WAL has every row.
    pub(crate) fn subscribe(&mut self, reader: Option<&str>) -> Result<SubscribeResponse> {
        if self.partly_applied.is_some() {
            return Err(TabletError::Indeterminate("it is applying a large transaction".into()));
        }
        let (mut start, mut since, safe) = (OpId::ZERO, HybridTime::MIN, self.heard.safe_time);
        if self.needs_copy() || self.wal.trimmed() > 0 {
            start = OpId::new(TERM, self.wal.last());
            since = self.wal.newest().max(self.shared.last_switch()).max(safe).max(self.local_applied);
            // While nothing commits no other may come, and the reader shows nothing without one.
            let mut step = Step::default();
            self.wal.safe_time(&mut step, safe)?;
            self.finish(&mut step)?;
            self.collection.pin(since, safe);
            self.local.pin(since);
        }
        if let Some(reader) = reader {
            self.wal.readers.keep_after(&self.store, reader, start.index)?;
        }
        Ok(SubscribeResponse {
            history: self.shared.histories.current(),
            start: Some(start.into()),
            since: since.to_u64(),
        })
    }

    pub(crate) fn serve(&mut self, request: GetRowsRequest) -> Result<Served> {
        let (time, safe) = (HybridTime::from_u64(request.hybrid_time), self.heard.safe_time);
        self.local.pin(time);
        if time > safe {
            return Err(TabletError::Indeterminate(
                format!("its safe time is {safe}, and has not reached {time} yet").into(),
            ));
        }
        // Before a copy was shown, rows may have been hidden that no reader was to miss.
        let shown =
            self.shared.truncations().switches().filter_map(|(.., switch)| switch.base.map(|_| switch.time)).max();
        let oldest = self.shared.kept().time.max(shown.unwrap_or_default());
        if time < oldest {
            return Err(TabletError::TooOld { asked: time.to_string(), kept: oldest.to_string() });
        }
        let is_there =
            |schema: &&TableSchema| self.local.dropped.get(&schema.table).is_none_or(|dropped| *dropped > time);
        let Some(schema) = self.schemas.all().filter(is_there).find(|schema| schema.name == request.table) else {
            let all = self.schemas.all().filter(is_there).filter(|_| request.table.is_empty());
            return Ok(Served::Schemas(all.map(schema_record).collect()));
        };
        self.collection.pin(time, safe);
        let read = ReadRequest {
            table: schema.table,
            at: ReadPoint { position: self.heard.position, time },
            key: None,
            after: (!request.page.is_empty()).then_some(Key(request.page)),
            history: false,
            max_bytes: usize::try_from(request.max_bytes).unwrap_or(usize::MAX),
        };
        Ok(Served::Page(schema.clone(), read))
    }
}

impl Served {
    pub(crate) fn read<S: Store>(self, shared: &Shared<S>) -> Result<GetRowsResponse> {
        let mut answer = GetRowsResponse { history: shared.histories.current(), ..Default::default() };
        match self {
            Self::Schemas(schemas) => answer.schemas = schemas,
            Self::Page(schema, request) => {
                let page = read::page(shared, &request, None)?;
                let keyed = page.rows.into_iter().map(|row| KeyedRow {
                    key: key_record(&schema, &row.key, row.row.as_ref()),
                    row: row.row.map(Into::into),
                });
                (answer.rows, answer.next_page) = (keyed.collect(), page.more_after.unwrap_or_default().0);
            }
        }
        Ok(answer)
    }
}
