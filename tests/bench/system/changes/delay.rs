//! Measures how much frequent DDL delays the rows of another table.
//!
//! This is the part `delay` of `changes`. It times inserts into `probe` until they are visible at
//! the replica, first without DDL and then with it.

use super::ChangesArgs;
use super::figure::{Figure, Limit, Printer};
use super::site::Site;
use crate::probes::delays;
use std::io::{self, Write};
use std::time::Duration;
use tokio::time::{Instant, interval};
use untorn_tools::bench::wait::percentile;

const TABLES: &str =
    "CREATE TABLE probe (id bigserial PRIMARY KEY); CREATE TABLE kept (id int PRIMARY KEY);
    ALTER SEQUENCE probe_id_seq INCREMENT 65536; SELECT setval('probe_id_seq', inet_server_port())";
/// The DDL that runs during the measurement. It drops what it creates, so it can be repeated.
const STATEMENTS: [&str; 4] = [
    "CREATE TABLE work (id int PRIMARY KEY)",
    "ALTER TABLE work ADD n int",
    "CREATE INDEX ON work (n)",
    "DROP TABLE work",
];
/// The DDL that runs instead with `--keep-tables`.
const ALTERATIONS: [&str; 4] = [
    "ALTER TABLE kept ADD n int",
    "CREATE INDEX kept_n ON kept (n)",
    "DROP INDEX kept_n",
    "ALTER TABLE kept DROP n",
];
const DDL_EVERY: Duration = Duration::from_millis(100);
/// A delay counts as unchanged up to this multiple, because equal runs differ too.
const NOISE: f64 = 2.0;

pub(super) async fn run(
    args: &ChangesArgs,
    servers: u32,
    distance: Duration,
    printer: &mut Printer<'_, impl Write + Send>,
) -> io::Result<()> {
    let site = Site::start_at_distance(args, servers, |_| TABLES.to_owned(), distance).await?;
    let Some(first) = site.sources.first() else { return Ok(()) };
    let writer = first.server.connect("postgres").await?;
    // Warm up, because the first rows wait for the stream to look up their table.
    delays(&writer, &site.replica.sql, 1).await?;
    let mut without = delays(&writer, &site.replica.sql, args.seconds).await?;
    let (mut with, ()) =
        tokio::try_join!(delays(&writer, &site.replica.sql, args.seconds), migrate(&site, args))?;
    site.until_followed().await?;
    site.verify("probe").await?;
    let mut name = "delay during ten DDL statements a second".to_owned();
    if !distance.is_zero() {
        name += &format!(", {} ms away", distance.as_millis());
    }

    for (unit, fraction) in [("ms (median)", 0.5), ("ms (99th percentile)", 0.99)] {
        let without = percentile(&mut without, fraction);
        printer.print(&Figure {
            name: &name,
            value: percentile(&mut with, fraction),
            unit,
            baseline: Some(("without DDL", without)),
            required: (!args.no_event_triggers).then_some(Limit::AtMost(NOISE * without)),
        })?;
    }
    Ok(())
}

/// Runs each statement at one source after the other. The rate is that of all sources together.
async fn migrate(site: &Site, args: &ChangesArgs) -> io::Result<()> {
    let duration = Duration::from_secs(args.seconds);
    let statements = if args.keep_tables { ALTERATIONS } else { STATEMENTS };
    let started_at = Instant::now();
    let mut due = interval(DDL_EVERY);
    while started_at.elapsed() < duration {
        for statement in statements {
            for source in &site.sources {
                due.tick().await;
                source.sql.run(statement).await?;
            }
        }
    }
    Ok(())
}
