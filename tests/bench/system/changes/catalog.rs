//! Measures what a large catalog costs: while its source is idle, and for one DDL statement.
//!
//! These are the parts `idle` and `catalog` of `changes`.

use super::figure::{Figure, Limit, Printer};
use super::site::{Node, Site};
use super::{ChangesArgs, Part};
use std::io::{self, Write};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use untorn_tools::bench::wait::until;

const FEW_TABLES: u32 = 30;
const STATEMENTS_PER_SECOND_MAX: f64 = 5.0;
const CONNECTIONS_MAX: f64 = 3.0;
/// Long enough that sampling adds little to the servers' CPU time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The work that untorn has caused.
struct Work {
    source_statements: f64,
    replica_statements: f64,
    /// The CPU time of the daemon and of all servers.
    cpu_seconds: f64,
}

pub(super) async fn run(
    args: &ChangesArgs,
    servers: u32,
    printer: &mut Printer<'_, impl Write + Send>,
) -> io::Result<()> {
    let window = Duration::from_secs(args.seconds);
    let site = start(args, servers, args.tables).await?;
    if args.has(Part::Idle) {
        idle(&site, &format!("idle with {} tables", args.tables), window, printer).await?;
    }
    if !args.has(Part::Catalog) {
        return Ok(());
    }

    let many = one_ddl(&site, window).await?;
    drop(site);
    let few = one_ddl(&start(args, servers, FEW_TABLES).await?, window).await?;

    let comparisons = [
        ("statements at the sources", many.source_statements, few.source_statements),
        ("statements at the replica", many.replica_statements, few.replica_statements),
        ("CPU seconds", many.cpu_seconds, few.cpu_seconds),
    ];
    for (unit, value, few) in comparisons {
        printer.print(&Figure {
            name: &format!("one DDL among {} tables", args.tables),
            value,
            unit,
            baseline: Some((&format!("among {FEW_TABLES}"), few)),
            required: (!args.no_event_triggers).then_some(Limit::AtMost(2.0 * few)),
        })?;
    }
    Ok(())
}

/// Starts an installation with this many tables, and lets it settle after the first copy.
async fn start(args: &ChangesArgs, servers: u32, tables: u32) -> io::Result<Site> {
    let setup = |index| {
        format!(
            "DO $$ BEGIN FOR n IN 1..{tables} LOOP
                EXECUTE format('CREATE TABLE t%s (id bigserial PRIMARY KEY, n int)', n);
                EXECUTE format('ALTER SEQUENCE t%s_id_seq INCREMENT 1024 RESTART %s', n, {index} + 1);
                EXECUTE format('INSERT INTO t%s VALUES ({index})', n);
                COMMIT;
             END LOOP; END $$"
        )
    };
    let site = Site::start(args, servers, setup).await?;
    sleep(Duration::from_secs(args.seconds)).await;
    Ok(site)
}

/// Watches the idle sources for `window`, and prints the highest statement rate and the highest
/// number of connections at any one source.
async fn idle(
    site: &Site,
    name: &str,
    window: Duration,
    printer: &mut Printer<'_, impl Write + Send>,
) -> io::Result<()> {
    let mut before = Vec::new();
    for source in &site.sources {
        before.push(source.statements().await?);
    }

    let started_at = Instant::now();
    let mut connections = 0.0;
    while started_at.elapsed() < window {
        for source in &site.sources {
            connections = source.connections().await?.max(connections);
        }
        sleep(SAMPLE_INTERVAL).await;
    }

    let seconds = started_at.elapsed().as_secs_f64();
    let mut statements = 0.0;
    for (source, before) in site.sources.iter().zip(before) {
        statements = (source.statements().await? - before).max(statements);
    }

    for (value, unit, limit) in [
        (statements / seconds, "statements a second", Limit::Below(STATEMENTS_PER_SECOND_MAX)),
        (connections, "connections", Limit::AtMost(CONNECTIONS_MAX)),
    ] {
        printer.print(&Figure { name, value, unit, baseline: None, required: Some(limit) })?;
    }
    Ok(())
}

/// Adds a column at one source after the other, and returns the work from then until the replica
/// has it. The measurement lasts at least for `window`, because a migration also causes later work.
async fn one_ddl(site: &Site, window: Duration) -> io::Result<Work> {
    let before = work_so_far(site).await?;
    let started_at = Instant::now();
    for (index, source) in site.sources.iter().enumerate() {
        source.sql.run("ALTER TABLE t1 ADD added int").await?;
        source.sql.run("UPDATE t1 SET added = 1").await?;
        // `status --wait` would make the daemon read the catalogs, and so add to the work.
        let is_visible = format!("SELECT to_jsonb(t1) ->> 'added' FROM t1 WHERE id = {index}");
        until(async || {
            sleep(SAMPLE_INTERVAL).await;
            Ok(site.replica.sql.run(&is_visible).await?.is_some())
        })
        .await?;
    }
    sleep_until(started_at + window).await;

    let after = work_so_far(site).await?;
    site.verify("t1").await?;
    Ok(Work {
        source_statements: after.source_statements - before.source_statements,
        replica_statements: after.replica_statements - before.replica_statements,
        cpu_seconds: after.cpu_seconds - before.cpu_seconds,
    })
}

async fn work_so_far(site: &Site) -> io::Result<Work> {
    Ok(Work {
        source_statements: site.at_sources(Node::statements).await?,
        replica_statements: site.replica.statements().await?,
        cpu_seconds: site.cpu_seconds(),
    })
}
