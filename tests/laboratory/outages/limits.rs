//! The bounds on what may grow during an outage.
//!
//! Those on retries and warnings grow with the time, so that a slow machine cannot exceed them.

use super::load::FLOOD_BYTES;
use super::plan::{Kind, Target};
use super::world::World;
use untorn_support::postgres::Postgres;

/// The value of `replica.staging_limit`.
pub const STAGING_LIMIT: &str = "2MiB";
/// This leaves room for batches in flight, but not for all that even one source writes.
const STAGED_BYTES_MAX: u64 = FLOOD_BYTES as u64 * 3 / 4;
/// Each fault and each restart may cause a few different warnings.
const WARNINGS_PER_EVENT: u64 = 15;
const SECONDS_PER_SUMMARY: u64 = 5;
/// Each of a daemon's sessions may retry a few times before it has backed off.
const FAILED_LOGINS_PER_START: u64 = 30;
const FAILED_LOGINS_PER_SECOND: u64 = 1;

/// Returns the size of the database that has the transaction log and the staged rows.
pub async fn log_bytes(replica: &Postgres) -> u64 {
    replica.execute("SELECT pg_database_size('untorn_log')").await[0].parse().unwrap()
}

/// Checks the staged bytes at the end of the faults, given the earlier result of [`log_bytes`].
pub async fn check_staged_bytes(world: &mut World, log_bytes_before: u64) {
    // While rows are being applied, the streams are awaited, and the limit does not pause them.
    if !world.plan.stops_replication() {
        return;
    }
    let staged = world.observe().metric("untorn_provisional_records_bytes");
    require_at_most(world, "staged bytes", staged as u64, STAGED_BYTES_MAX);
    if !world.plan.fault_of(Target::Replica).is_some_and(Kind::stops_application) {
        let growth = log_bytes(&world.replica).await.saturating_sub(log_bytes_before);
        require_at_most(world, "new bytes in the log's database", growth, STAGED_BYTES_MAX);
    }
}

/// Checks the warnings and the failed logins, this many seconds after the faults began.
pub fn check_retries(world: &mut World, seconds: u64) {
    let starts = 1 + u64::from(world.plan.restart_signal.is_some());
    let events = starts * world.plan.faults.len() as u64 + world.plan.sources as u64;
    let warnings = count_lines(&world.daemon.log(), &[" WARN ", " ERROR "]);
    let allowed = events * WARNINGS_PER_EVENT + seconds / SECONDS_PER_SUMMARY;
    require_at_most(world, "warnings", warnings, allowed);

    for fault in world.plan.faults.clone() {
        let messages: &[&str] = match fault.kind {
            Kind::WrongPassword => &["password authentication failed"],
            Kind::TooManyConnections => &["connection slots are reserved", "too many clients"],
            _ => continue,
        };
        let logins = count_lines(&world.server(fault.target).log(), messages);
        let allowed = starts * FAILED_LOGINS_PER_START + seconds * FAILED_LOGINS_PER_SECOND;
        require_at_most(
            world,
            &format!("failed logins at {}", fault.target.name()),
            logins,
            allowed,
        );
    }
}

fn count_lines(log: &str, texts: &[&str]) -> u64 {
    log.lines().filter(|line| texts.iter().any(|text| line.contains(text))).count() as u64
}

fn require_at_most(world: &mut World, what: &str, actual: u64, allowed: u64) {
    let line = format!("{actual} {what}, of {allowed} allowed");
    if actual > allowed {
        world.fail(line);
    } else {
        world.note(&line);
    }
}
