//! Turns the text output of COPY into rows.

use crate::postgres::decoding::charset::Charset;
use crate::postgres::decoding::tuple::TableLayout;
use crate::postgres::error::fatal;
use bytes::{Bytes, BytesMut};
use untorn_api::source::SourceError;
use untorn_core::record::{Key, Row};
use untorn_pg_client::Target;
use untorn_pg_client::copy_text::{cells, lines};

/// Decodes the pages of one table's copy, in order.
pub(super) struct CopyDecoder {
    pub(super) layout: TableLayout,
    /// Set if text arrives in the database's encoding.
    pub(super) charset: Option<Charset>,
    /// The number of rows so far. It distinguishes identical rows of a table without a key.
    decoded: u64,
    /// The row count of the last page, as an estimate for the next.
    page_rows: usize,
}

impl CopyDecoder {
    pub(super) fn new(layout: TableLayout, charset: Option<Charset>) -> Self {
        Self { layout, charset, decoded: 0, page_rows: 0 }
    }

    /// Decodes complete lines.
    pub(super) fn decode(
        &mut self,
        target: &Target,
        text: Bytes,
    ) -> Result<Vec<(Key, Row)>, SourceError> {
        let schema = &self.layout.schema;
        let to_error = |cause: String| {
            fatal(&target.label(), format!("could not copy {}: {cause}", schema.name))
        };
        let mut page = Vec::with_capacity(self.page_rows);
        for line in lines(&mut BytesMut::new(), text) {
            let line = match &self.charset {
                Some(charset) => charset.convert_text(line),
                None => line,
            };
            // A table without columns yields empty lines, just like a single empty string.
            let cells = match schema.columns.len() {
                0 => Vec::new(),
                count => cells(&line, count).map_err(|error| to_error(error.to_string()))?,
            };
            let row = self.layout.copied_row(cells, target.name(), self.decoded);
            page.push(row.map_err(|unreadable| to_error(unreadable.cause.to_string()))?);
            self.decoded += 1;
        }
        self.page_rows = page.len();
        Ok(page)
    }
}
