//! Warns about the WAL that accumulates on the sources while the transaction log's server is down.
//!
//! No stream advances during such an outage, so a source may eventually lose its slot. There may be
//! no leader to report that, so every daemon runs this task and shows the warnings in its status.

use super::election::Election;
use super::rounds::until;
use crate::limits::SOURCE_CHECK_INTERVAL;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use untorn_api::source::Source;
use untorn_applier::RetentionGauges;
use untorn_core::flow::Retention;

/// Publishes a warning for each source server during every outage of the transaction log.
pub(super) async fn report(
    sources: Vec<Arc<dyn Source>>,
    election: watch::Sender<Election>,
    warnings: watch::Sender<Vec<String>>,
) {
    loop {
        // Wait for an outage, which shows as a failed heartbeat round.
        until(&election, |election| election.round_error().map(drop)).await;
        // Growth is measured from each server's first response in this outage.
        let mut baselines = BTreeMap::new();
        let mut gauges = BTreeMap::new();
        while election.borrow().round_error().is_some() {
            let found = join_all(sources.iter().map(|source| source.retention())).await;
            let mut lines = Vec::new();
            for (source, retention) in sources.iter().zip(found) {
                let Ok(Some(now)) = retention else { continue };
                gauges
                    .entry(source.name())
                    .or_insert_with(|| RetentionGauges::new(source.name()))
                    .record(&now);
                let (since, before) =
                    *baselines.entry(source.name()).or_insert((Instant::now(), now.retained));
                let growth = now.retained.saturating_sub(before);
                lines.push(describe(source.name(), &now, growth, since.elapsed()));
            }
            warnings.send_replace(lines);
            sleep(SOURCE_CHECK_INTERVAL).await;
        }
        warnings.send_replace(Vec::new());
    }
}

/// Describes a server's retained WAL, which has grown by `growth` bytes in the given time.
fn describe(server: &str, now: &Retention, growth: u64, during: Duration) -> String {
    // `safe` is how many more bytes of WAL the server can write before the slot is lost.
    let room = match now.safe {
        None => "only its disk limits that".to_owned(),
        Some(safe) if growth == 0 => format!("has room for {} MiB more", safe >> 20),
        Some(safe) => {
            let minutes = safe as f64 / growth as f64 * during.as_secs_f64() / 60.0;
            format!("loses its slot in {minutes:.0} min at this rate")
        }
    };
    format!("meanwhile {server} retains {} MiB of WAL, and {room}", now.retained >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_follows_from_the_growth_so_far() {
        let now =
            Retention { retained: 3 << 20, safe: Some(60 << 20), prepared_oldest_seconds: 0.0 };
        assert_eq!(
            describe("a", &now, 2 << 20, Duration::from_secs(10)),
            "meanwhile a retains 3 MiB of WAL, and loses its slot in 5 min at this rate"
        );
    }
}
