//! Monitors the WAL that each stream's slot retains on its server: sets gauges, and warns before
//! the slot is lost or the disk fills up.
//!
//! PostgreSQL keeps all WAL that a slot still needs. Beyond `max_slot_wal_keep_size` it invalidates
//! the slot instead, and the server's tables must be copied again. Each puller runs `watch` for its
//! own stream.

use super::context::StreamContext;
use crate::limits::RETENTION_EVERY;
use ::metrics::gauge;
use tokio::time::Instant;
use tracing::warn;
use untorn_api::metrics::{
    SOURCE_PREPARED_OLDEST, SOURCE_WAL_RETAINED, SOURCE_WAL_SAFE, SOURCE_WITHOUT_IDENTITY, STREAM,
    WITHDRAWN,
};
use untorn_core::flow::{Forecast, Retention, Warning};

/// A stream's gauges, which are withdrawn when its server does not respond or its puller exits.
pub struct RetentionGauges<'a> {
    stream: &'a str,
}

impl<'a> RetentionGauges<'a> {
    #[must_use]
    pub fn new(stream: &'a str) -> Self {
        Self { stream }
    }

    pub fn record(&self, retention: &Retention) {
        self.set(SOURCE_WAL_RETAINED, retention.retained as f64);
        // Without a limit, the room is infinite, so that one alerting rule fits all servers.
        self.set(SOURCE_WAL_SAFE, retention.safe.map_or(f64::INFINITY, |safe| safe as f64));
        self.set(SOURCE_PREPARED_OLDEST, retention.prepared_oldest_seconds);
    }

    fn set(&self, name: &'static str, value: f64) {
        gauge!(name, STREAM => self.stream.to_owned()).set(value);
    }
}

impl Drop for RetentionGauges<'_> {
    fn drop(&mut self) {
        self.set(SOURCE_WAL_RETAINED, WITHDRAWN);
        self.set(SOURCE_WAL_SAFE, WITHDRAWN);
        self.set(SOURCE_PREPARED_OLDEST, WITHDRAWN);
        self.set(SOURCE_WITHOUT_IDENTITY, WITHDRAWN);
    }
}

/// Periodically asks a stream's server what it retains. Never returns.
pub(crate) async fn watch(context: &StreamContext) {
    let mut gauges = None;
    let mut forecast = Forecast::default();
    let started_at = Instant::now();
    loop {
        // The puller reports the problem of an unresponsive server.
        if let Ok(Some(retention)) = context.source.retention().await {
            context.update_progress(|progress| progress.wal_retained = Some(retention.retained));

            let without_identity =
                context.source.tables().map_or(0, |tables| tables.without_identity());
            let gauges = gauges.get_or_insert_with(|| RetentionGauges::new(&context.name));
            gauges.record(&retention);
            gauges.set(SOURCE_WITHOUT_IDENTITY, without_identity as f64);

            let now = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
            for warning in forecast.observe(now, &retention) {
                log_warning(&context.name, warning);
            }
        } else if gauges.is_some() {
            // Dropping the gauges withdraws them, so that they show no stale values.
            gauges = None;
            context.update_progress(|progress| progress.wal_retained = None);
        }
        tokio::time::sleep(RETENTION_EVERY).await;
    }
}

fn log_warning(stream: &str, warning: Warning) {
    match warning {
        Warning::LostIn { seconds: 0 } => warn!(
            parent: None,
            stream,
            "the server may drop this stream's slot at any moment: it retains more WAL than \
             max_slot_wal_keep_size; raise that setting now"
        ),
        Warning::LostIn { seconds } => warn!(
            parent: None,
            stream,
            seconds,
            "at this rate the server will soon drop this stream's slot, and its tables will have \
             to be copied again; raise max_slot_wal_keep_size, or see untorn status for what is \
             delaying the stream"
        ),
        Warning::Growing { retained } => warn!(
            parent: None,
            stream,
            gib = retained >> 30,
            "the WAL that the server retains for this stream keeps growing and may fill its disk; \
             see untorn status for what is delaying the stream, and set max_slot_wal_keep_size"
        ),
        Warning::Prepared { seconds } => warn!(
            parent: None,
            stream,
            seconds,
            "a transaction is still prepared on this server, and holds back WAL and every later \
             transaction; untorn check --connect reports it and the statement that ends it"
        ),
    }
}
