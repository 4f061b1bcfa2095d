//! Waits until a running daemon has caught up, for `untorn status --wait` and the end of a
//! switchover.
//!
//! A status says how long ago the sources were last proved to be visible. The daemon has caught up
//! once that proof is newer than the start of the wait. Only durations are compared, so the clocks
//! of the two machines need not agree.

use crate::error::ServiceError;
use crate::limits::{WAIT_CHECK_INTERVAL_MIN, WAIT_POLL_INTERVAL_MAX, WAIT_POLL_INTERVAL_MIN};
use std::time::Duration;
use tokio::time::Instant;
use untorn_api::proto::admin::StatusRequest;
use untorn_control::admin::client::ClientError;
use untorn_control::status::Status;

/// Polls until every stream is running and earlier commits are visible to readers. Passes what is
/// missing to `on_waiting` whenever that changes. It also waits for a stopped stream, which resumes
/// by itself once an operator has fixed its error.
pub async fn until_running(
    fetch_status: impl AsyncFn(StatusRequest) -> Result<Status, ClientError>,
    timeout: Option<Duration>,
    on_waiting: impl Fn(&str),
) -> Result<Status, ServiceError> {
    let mut last_reported = String::new();
    let polling = poll(fetch_status, |missing| {
        if missing != last_reported {
            on_waiting(&missing);
            last_reported = missing;
        }
    });
    let Some(timeout) = timeout else { return polling.await };
    if let Ok(result) = tokio::time::timeout(timeout, polling).await {
        return result;
    }

    // The first line is enough, because `on_waiting` has already received the full text.
    let missing = last_reported.lines().next().unwrap_or("no response").to_owned();
    Err(ServiceError::TimedOut { timeout, missing })
}

/// Polls until nothing is missing, and calls `on_missing` after each unsuccessful poll.
async fn poll(
    fetch_status: impl AsyncFn(StatusRequest) -> Result<Status, ClientError>,
    mut on_missing: impl FnMut(String),
) -> Result<Status, ServiceError> {
    let started_at = Instant::now();
    let mut first_response_at: Option<Instant> = None;
    let mut next_check_at = started_at;
    loop {
        // The time is taken before the request, because the ages in a status do not include its
        // time in transit.
        let now = Instant::now();
        let request_check = now >= next_check_at;
        match fetch_status(StatusRequest { request_check }).await {
            Ok(status) => {
                // The wait counts from the first response. By then the daemon has accepted the
                // request for a check, and only checks after that cover asynchronous commits.
                let Some(accepted_at) = first_response_at else {
                    first_response_at = Some(Instant::now());
                    continue;
                };
                let waited = now - accepted_at;
                let Some(missing) = status.missing(waited) else { return Ok(status) };
                if request_check {
                    // Request checks less often over time: a copy may take hours, and each check
                    // queries every source.
                    next_check_at = now + (waited / 4).max(WAIT_CHECK_INTERVAL_MIN);
                }
                on_missing(missing);
            }
            // Waiting does not help if the wrong daemon answers, or refuses this user. After any
            // other error, the daemon may still be starting.
            Err(error @ (ClientError::OtherInstallation(_) | ClientError::Unauthenticated)) => {
                return Err(error.into());
            }
            Err(error) => on_missing(error.to_string()),
        }

        let pause = started_at.elapsed() / 4;
        tokio::time::sleep(pause.clamp(WAIT_POLL_INTERVAL_MIN, WAIT_POLL_INTERVAL_MAX)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use untorn_control::status::StreamHealth;
    use untorn_control::status::sample::sample;

    /// Waits for a daemon whose second stream is stopped until poll number `fixed_at`.
    async fn wait_for_daemon(
        timeout: Option<Duration>,
        fixed_at: usize,
    ) -> Result<Status, ServiceError> {
        let polls = Cell::new(0);
        let fetch_status = async |_| {
            polls.set(polls.get() + 1);
            let mut status = Status { ready: true, ..sample() };
            if polls.get() >= fixed_at {
                status.streams[1].state = StreamHealth::Running;
            }
            Ok(status)
        };
        until_running(fetch_status, timeout, |_| {}).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_response_does_not_hide_an_invisible_commit() {
        let started_at = Instant::now();
        let fetch_status = async |_| {
            let mut status = Status { ready: true, ..sample() };
            status.streams[1].state = StreamHealth::Running;
            status.streams[0].durable = untorn_control::status::Position::Lsn(1);
            // It committed shortly before the wait began.
            status.safe_time_lag_seconds = started_at.elapsed().as_secs_f64() + 0.1;
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(status)
        };
        assert!(until_running(fetch_status, Some(Duration::from_secs(600)), |_| {}).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_requests_few_checks() {
        let checks = Cell::new(0);
        let fetch_status = async |request: StatusRequest| {
            checks.set(checks.get() + u32::from(request.request_check));
            Ok(sample())
        };
        assert!(
            until_running(fetch_status, Some(Duration::from_secs(3600)), |_| {}).await.is_err()
        );
        assert!((2..50).contains(&checks.get()), "{checks:?}");
    }

    #[test]
    fn a_lag_of_zero_does_not_prove_that_commits_are_visible() {
        let mut status = Status { ready: true, safe_time_lag_seconds: 0.0, ..sample() };
        status.streams[1].state = StreamHealth::Running;
        status.streams[0].tables_checked_seconds = Some(0.0);
        for (age, is_done) in [(None, false), (Some(3.0), false), (Some(1.0), true)] {
            status.streams[0].visible_as_of_seconds = age;
            assert_eq!(status.missing(Duration::from_secs(2)).is_none(), is_done, "{age:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_stopped_stream_until_it_is_fixed_or_times_out() {
        assert_eq!(wait_for_daemon(None, 3).await.unwrap().streams[1].state, StreamHealth::Running);
        let failure = wait_for_daemon(Some(Duration::from_secs(30)), usize::MAX).await.unwrap_err();
        assert!(matches!(failure, ServiceError::TimedOut { .. }));
        assert_eq!(
            failure.to_string(),
            "timed out after 30s: replication stopped: 1 of 2 streams stopped"
        );
    }
}
