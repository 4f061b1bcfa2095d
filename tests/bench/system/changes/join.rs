//! Measures what it costs to add a source with many partitions to a running installation.
//!
//! This is the part `join` of `changes`.

use super::ChangesArgs;
use super::figure::{Figure, Limit, Printer};
use super::site::Site;
use std::io::{self, Write};
use std::time::Instant;

/// The baseline has this many times fewer partitions.
const SCALE: u32 = 10;
const TABLE: &str = "CREATE TABLE p (id int PRIMARY KEY, n int) PARTITION BY LIST (id);
    CREATE TABLE p0 PARTITION OF p FOR VALUES IN (0)";

/// What has been spent from the daemon's restart until the new source's rows are visible.
struct Cost {
    seconds: f64,
    daemon_cpu: f64,
    servers_cpu: f64,
}

pub(super) async fn run(
    args: &ChangesArgs,
    printer: &mut Printer<'_, impl Write + Send>,
) -> io::Result<()> {
    let fewer = args.tables.div_ceil(SCALE);
    let few = join(args, fewer).await?;
    let many = join(args, args.tables).await?;

    // PostgreSQL itself needs more than linear time to attach partitions, so only the daemon has a
    // target.
    let twice_linear = Limit::AtMost(2.0 * f64::from(SCALE) * few.daemon_cpu);
    for (unit, value, few, required) in [
        ("seconds", many.seconds, few.seconds, None),
        ("CPU seconds of the daemon", many.daemon_cpu, few.daemon_cpu, Some(twice_linear)),
        ("CPU seconds of the servers", many.servers_cpu, few.servers_cpu, None),
    ] {
        printer.print(&Figure {
            name: &format!("a new source with {} partitions", args.tables),
            value,
            unit,
            baseline: Some((&format!("with {fewer}"), few)),
            required,
        })?;
    }
    Ok(())
}

async fn join(args: &ChangesArgs, partitions: u32) -> io::Result<Cost> {
    let mut site = Site::start(args, 1, |_| TABLE.to_owned()).await?;
    let setup = format!(
        "DO $$ BEGIN {TABLE}; FOR n IN 1..{partitions} LOOP
            EXECUTE format('CREATE TABLE p%s PARTITION OF p FOR VALUES IN (%1$s)', n);
            EXECUTE format('INSERT INTO p%s VALUES (%1$s)', n);
            COMMIT;
        END LOOP; END $$"
    );
    site.add_source(args, &setup).await?;

    let started_at = Instant::now();
    let servers_before = site.cpu_seconds() - site.daemon_cpu_seconds();
    site.until_followed().await?;
    let daemon_cpu = site.daemon_cpu_seconds();
    let cost = Cost {
        seconds: started_at.elapsed().as_secs_f64(),
        daemon_cpu,
        servers_cpu: site.cpu_seconds() - daemon_cpu - servers_before,
    };
    site.verify("p").await?;
    Ok(cost)
}
