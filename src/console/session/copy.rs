//! `COPY` to the client, and from it.

use super::analysis::Analysis;
use super::extended::in_text;
use super::rows::{Sink, Wanted};
use super::{Client, Protocol, Reply, Session};
use crate::console::database::Values;
use crate::console::engine::Prepared;
use crate::console::error::{Result, SqlError};
use crate::console::statement::{CopyFormat, CopyFrom, Query};
use crate::console::values::Formats;
use crate::console::values::copy::Copier;
use crate::console::values::copy_in::CopyReader;
use crate::limits::CONSOLE_COPY_BATCH;
use crate::postgres::quote;
use bytes::Bytes;
use std::sync::Arc;

/// Rows on their way into a table. They are written by `INSERT`s, so defaults, types and errors are the same.
struct Batch {
    /// The statement up to its rows.
    head: String,
    width: usize,
    formats: Formats,
    values: Values,
    bytes: usize,
    /// The last statement: most batches have as many rows.
    insert: Option<Arc<dyn Prepared>>,
    written: usize,
}

impl Session {
    pub(super) async fn copy_to(
        &mut self,
        format: &CopyFormat,
        inner: &Analysis,
        parameters: &Values,
        client: &mut dyn Client,
    ) -> Result<String> {
        check_protocol(client)?;
        let (fields, is_binary) = (inner.fields.as_deref().unwrap_or_default(), *format == CopyFormat::Binary);
        let presenter = self.presenter(fields, &Formats(vec![is_binary]))?;
        let mut rows = self.open_rows(inner, parameters, client).await?;
        client.push(Reply::CopyBegins { columns: fields.len(), is_binary });
        let mut copier = Copier::new(format);
        copier.head(fields).into_iter().for_each(|head| client.push(Reply::CopyData(head)));
        let sent = rows.send(Wanted::ALL, Sink::Copy(&presenter, &mut copier), &self.watch, client).await?;
        copier.foot().into_iter().for_each(|foot| client.push(Reply::CopyData(foot)));
        client.push(Reply::CopyEnds);
        Ok(format!("COPY {sent}"))
    }

    /// `inner` selects the columns that are filled.
    pub(super) async fn copy_from(
        &mut self,
        asked: &CopyFrom,
        inner: &Analysis,
        client: &mut dyn Client,
    ) -> Result<String> {
        check_protocol(client)?;
        let columns: Vec<_> = inner.fields.iter().flat_map(|fields| fields.iter()).map(|it| quote(&it.name)).collect();
        let (width, is_binary) = (columns.len().max(1), asked.format == CopyFormat::Binary);
        let head = format!("INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE", asked.table, columns.join(", "));
        // A table that takes no rows says so before any are sent.
        let nothing =
            self.prepare(&Query { text: format!("{head} {} LIMIT 0", asked.columns.text), before: None }, &[]).await?;
        self.watch.over(nothing.execute(&[], &self.context())).await?;
        let formats = Formats(vec![is_binary]);
        let mut batch = Batch { head, width, formats, values: Values::new(), bytes: 0, insert: None, written: 0 };
        let (mut reader, mut has_ended) = (CopyReader::new(&asked.format, width), false);
        client.push(Reply::CopyWanted { columns: width, is_binary });
        while !has_ended {
            let data = self.watch.over(client.copy_data()).await?;
            has_ended = data.is_none();
            reader.feed(data.as_deref());
            while let Some(row) = reader.row()? {
                batch.bytes += row.iter().flatten().map(|value| value.len()).sum::<usize>();
                batch.values.extend(row);
                if batch.values.len() >= CONSOLE_COPY_BATCH.0 || batch.bytes >= CONSOLE_COPY_BATCH.1 {
                    self.write_batch(&mut batch).await?;
                }
            }
        }
        if !batch.values.is_empty() {
            self.write_batch(&mut batch).await?;
        }
        Ok(format!("COPY {}", batch.written))
    }

    async fn write_batch(&mut self, batch: &mut Batch) -> Result {
        let values = std::mem::take(&mut batch.values);
        batch.bytes = 0;
        match self.insert(batch, &values).await {
            // Nothing of them was written: row by row the one is found that is wrong.
            Err(error) if ["22", "23"].iter().any(|class| error.code.starts_with(class)) => {
                for row in values.chunks(batch.width) {
                    let detail = Some(format!("COPY, row {}.", batch.written + 1));
                    self.insert(batch, row).await.map_err(|error| SqlError { detail, ..error })?;
                }
                Err(error)
            }
            written => written,
        }
    }

    async fn insert(&mut self, batch: &mut Batch, values: &[Option<Bytes>]) -> Result {
        let insert = match batch.insert.take().filter(|last| last.description().parameters.len() == values.len()) {
            Some(last) => last,
            None => {
                let parameters: Vec<_> = (1..=values.len()).map(|number| format!("${number}")).collect();
                let rows: Vec<_> = parameters.chunks(batch.width).map(|row| format!("({})", row.join(", "))).collect();
                self.prepare(&Query { text: format!("{} VALUES {}", batch.head, rows.join(", ")), before: None }, &[])
                    .await?
            }
        };
        let texts = in_text((values.to_vec(), batch.formats.clone()), &insert.description().parameters)?;
        self.watch.over(insert.execute(&texts, &self.context())).await?;
        (batch.insert, batch.written) = (Some(insert), batch.written + values.len() / batch.width);
        Ok(())
    }
}

fn check_protocol(client: &dyn Client) -> Result {
    if client.protocol() != Protocol::Postgres {
        return Err(SqlError::new("0A000", "COPY is unsupported via this API").with_hint("Use SELECT or INSERT."));
    }
    Ok(())
}
