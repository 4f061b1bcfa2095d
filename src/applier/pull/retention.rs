//! Watches what each stream's slot holds back at its server: gauges, and warnings before it ends badly.

use super::context::StreamContext;
use crate::flow::{Forecast, Warning};
use crate::limits::RETENTION_EVERY;
use crate::metrics::{SOURCE_PREPARED_OLDEST, SOURCE_WAL_RETAINED, SOURCE_WAL_SAFE, STREAM, WITHDRAWN};
use ::metrics::gauge;
use tokio::time::Instant;
use tracing::warn;

/// A stream's gauges, which are withdrawn when its server does not answer or its puller ends.
struct Gauged<'a>(&'a str);

impl Gauged<'_> {
    fn set(&self, values: [f64; 3]) {
        for (name, value) in [SOURCE_WAL_RETAINED, SOURCE_WAL_SAFE, SOURCE_PREPARED_OLDEST].into_iter().zip(values) {
            gauge!(name, STREAM => self.0.to_owned()).set(value);
        }
    }
}

impl Drop for Gauged<'_> {
    fn drop(&mut self) {
        self.set([WITHDRAWN; 3]);
    }
}

pub(crate) async fn watch(context: &StreamContext) {
    let mut gauged = None;
    let (mut forecast, begun) = (Forecast::default(), Instant::now());
    loop {
        // The puller says what ails a server that does not answer.
        if let Ok(Some(seen)) = context.source.retention().await {
            context.update_progress(|progress| progress.wal_retained = Some(seen.retained));
            // Where there is no limit the number is infinite, so that one rule for alarms fits all.
            let safe = seen.safe.map_or(f64::INFINITY, |safe| safe as f64);
            gauged.get_or_insert_with(|| Gauged(&context.name)).set([
                seen.retained as f64,
                safe,
                seen.prepared_oldest_seconds,
            ]);
            let now = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            forecast.observe(now, &seen).into_iter().for_each(|warning| log_warning(&context.name, warning));
        } else if gauged.take().is_some() {
            context.update_progress(|progress| progress.wal_retained = None);
        }
        tokio::time::sleep(RETENTION_EVERY).await;
    }
}

fn log_warning(stream: &str, warning: Warning) {
    match warning {
        Warning::LostIn { seconds: 0 } => warn!(
            stream,
            "the server may drop this stream's slot at any moment: it holds more WAL than max_slot_wal_keep_size; raise \
             that setting now"
        ),
        Warning::LostIn { seconds } => warn!(
            stream,
            seconds,
            "at this pace the server drops this stream's slot soon, and its tables must be copied again: raise \
             max_slot_wal_keep_size, or see untorn status for what holds the stream up"
        ),
        Warning::Grows { retained } => warn!(
            stream,
            gib = retained >> 30,
            "the server keeps ever more WAL for this stream, until its disk is full: see untorn status for what holds it \
             up, and set max_slot_wal_keep_size"
        ),
        Warning::Prepared { seconds } => warn!(
            stream,
            seconds,
            "a transaction stays prepared on this server, and holds back WAL and every transaction behind it: untorn check \
             --connect names it and the statement that ends it"
        ),
    }
}
