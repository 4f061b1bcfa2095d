//! `DECLARE` and `FETCH`.

use super::analysis::Analysis;
use super::machine::Status;
use super::portal::{Portal, Progress};
use super::rows::{Patience, Sink, Wanted};
use super::{Client, Demand, Reply, Session};
use crate::console::database::Values;
use crate::console::error::{Result, SqlError};
use crate::console::statement::Fetch;
use crate::console::values::Formats;
use std::sync::Arc;
use tokio::time::Instant;

impl Session {
    pub(super) async fn declare(
        &mut self,
        name: &str,
        inner: &Arc<Analysis>,
        parameters: &Values,
        client: &mut dyn Client,
    ) -> Result<String> {
        if self.state.status == Status::Started {
            return Err(SqlError::new("25P01", "DECLARE CURSOR can only be used in transaction blocks")
                .with_hint("BEGIN first."));
        }
        let progress = Progress::Open(self.open_rows(inner, parameters, client).await?);
        let cursor = Portal {
            analysis: Arc::clone(inner),
            parameters: Values::new(),
            formats: Formats::default(),
            progress,
            number: 0,
        };
        self.keep_portal(name, cursor).map(|()| "DECLARE CURSOR".into())
    }

    /// As [`Self::run`], of a `FETCH` that has so many rows `left`.
    pub(super) async fn fetch(
        &mut self,
        fetch: &Fetch,
        left: &mut u64,
        formats: &Formats,
        demand: Demand,
        client: &mut dyn Client,
    ) -> Result<Option<String>> {
        let mut cursor = self.take_portal(&fetch.cursor, "cursor")?;
        if let (Progress::Bound, Some(_)) = (&cursor.progress, &cursor.analysis.fields) {
            self.permit(&cursor.analysis)?;
            self.apply(self.event_of(cursor.analysis.kind), client)?;
            cursor.progress = Progress::Open(self.open_rows(&cursor.analysis, &cursor.parameters, client).await?);
        }
        let (Progress::Open(rows), Some(fields)) = (&mut cursor.progress, &cursor.analysis.fields) else {
            return Err(SqlError::new("55000", format!("portal \"{}\" has no rows to fetch", fetch.cursor)));
        };
        if fetch.count == 0 && rows.is_on_a_row && !fetch.is_move {
            return Err(
                SqlError::new("55000", "cursor can only scan forward").with_hint("FETCH 0 asks for a row again.")
            );
        }
        let presenter = self.presenter(fields, formats)?;
        if demand.with_fields && !fetch.is_move {
            client.push(Reply::Fields(fields, formats));
        }
        let (sink, tag) = if fetch.is_move { (Sink::Nowhere, "MOVE") } else { (Sink::Rows(&presenter), "FETCH") };
        let patience = fetch.timeout.map_or(Patience::ForAny, |timeout| Patience::Until(Instant::now() + timeout));
        let most = if fetch.is_move { u64::MAX } else { demand.rows };
        let sent = rows.send(Wanted { count: most.min(*left), patience }, sink, &self.watch, client).await?;
        self.portals.insert(fetch.cursor.clone(), cursor);
        *left = if sent == most { *left - sent } else { 0 };
        Ok((sent < most).then(|| format!("{tag} {sent}")))
    }
}
