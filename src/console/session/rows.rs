//! A statement's rows on their way to the client.

use super::interrupt::{Watch, until};
use super::{Client, Reply};
use crate::console::database::Values;
use crate::console::error::Result;
use crate::console::values::Presenter;
use crate::console::values::copy::Copier;
use futures::FutureExt;
use futures::stream::{self, BoxStream, Fuse, StreamExt, TryStreamExt};
use tokio::time::Instant;

pub(super) struct Batch {
    pub rows: Vec<Values>,
    /// A subscription's reader has a consistent state after it.
    pub is_whole: bool,
}

pub(super) struct Rows {
    batches: Fuse<BoxStream<'static, Result<Batch>>>,
    held: std::vec::IntoIter<Values>,
    is_whole: bool,
    is_endless: bool,
    /// The last that it was asked for was a row.
    pub is_on_a_row: bool,
    /// `None` is `SELECT` with the number of rows.
    pub tag: Option<String>,
}

/// When to stop sending.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    pub count: u64,
    pub patience: Patience,
}

/// How long more of a subscription's rows are waited for.
#[derive(Clone, Copy)]
pub(super) enum Patience {
    Endless,
    /// Until there are some.
    ForAny,
    Until(Instant),
}

impl Wanted {
    pub const ALL: Self = Self { count: u64::MAX, patience: Patience::Endless };
}

/// What becomes of each row.
pub(super) enum Sink<'a, 'b> {
    Rows(&'a Presenter),
    Copy(&'a Presenter, &'a mut Copier<'b>),
    Nowhere,
}

impl Rows {
    fn new(batches: BoxStream<'static, Result<Batch>>, is_endless: bool, tag: Option<String>) -> Self {
        Self {
            batches: batches.fuse(),
            held: Vec::new().into_iter(),
            is_whole: true,
            is_endless,
            is_on_a_row: false,
            tag,
        }
    }

    pub fn of_a_query(rows: BoxStream<'static, Result<Vec<Values>>>, tag: Option<String>) -> Self {
        Self::new(rows.map_ok(|rows| Batch { rows, is_whole: true }).boxed(), false, tag)
    }

    pub fn at_hand(rows: Vec<Values>, tag: &str) -> Self {
        Self::of_a_query(stream::iter([Ok(rows)]).boxed(), Some(tag.into()))
    }

    pub fn endless(batches: BoxStream<'static, Result<Batch>>) -> Self {
        Self::new(batches, true, None)
    }

    /// Answers how many it sent.
    pub async fn send(
        &mut self,
        wanted: Wanted,
        mut sink: Sink<'_, '_>,
        watch: &Watch,
        client: &mut dyn Client,
    ) -> Result<u64> {
        let mut sent = 0;
        while sent < wanted.count {
            let Some(mut row) = self.held.next() else {
                let Some(batch) = self.next(wanted.patience, sent > 0, watch, client).await? else { break };
                (self.held, self.is_whole) = (batch.rows.into_iter(), batch.is_whole);
                continue;
            };
            match &mut sink {
                Sink::Rows(presenter) => {
                    presenter.present(&mut row)?;
                    client.push(Reply::Row(&row));
                }
                Sink::Copy(presenter, copier) => {
                    presenter.present(&mut row)?;
                    client.push(Reply::CopyData(copier.row(&row)));
                }
                Sink::Nowhere => {}
            }
            sent += 1;
            if client.is_full() {
                client.flush().await?;
            }
        }
        if wanted.count > 0 {
            self.is_on_a_row = sent == wanted.count;
        }
        Ok(sent)
    }

    /// `None` at the end of the rows, or of the patience.
    async fn next(
        &mut self,
        patience: Patience,
        has_sent: bool,
        watch: &Watch,
        client: &mut dyn Client,
    ) -> Result<Option<Batch>> {
        tokio::task::consume_budget().await;
        if !self.is_endless {
            return watch.over(self.batches.try_next()).await;
        }
        let deadline = match patience {
            // A `FETCH` ends between transactions, and after all first rows.
            Patience::Until(deadline) if self.is_whole => Some(deadline),
            Patience::ForAny if self.is_whole && has_sent => Some(Instant::now()),
            _ => None,
        };
        if let Some(batch) = watch.over(async { Ok(self.batches.try_next().now_or_never()) }).await? {
            return batch;
        }
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Ok(None);
        }
        client.flush().await?;
        tokio::select! {
            batch = watch.over(self.batches.try_next()) => batch,
            () = until(deadline) => Ok(None),
        }
    }
}
