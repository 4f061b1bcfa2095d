//! Replicates several servers into one, with subscriptions and with untorn, both at their defaults.
//! Only one of them runs at a time, and they take turns in going first.
//!
//! `untorn bench servers` measures the first copy, single commits, a restart, backlogs and a steady
//! load. This file has the order of those jobs.

mod application;
pub mod cost;
mod help_desk;
mod load;
mod samples;
pub mod site;
mod workload;

use super::CommonArgs;
use super::wait::percentile;
pub use application::{ApplicationArgs, application};
use clap::{Args, value_parser};
use cost::Cost;
use samples::{DUMPED, Samples};
use site::{Competitor, Layout, Site, System};
use std::io::{self, Write};
use std::path::PathBuf;
pub use workload::Workload;

/// `untorn bench servers`.
#[derive(Args, Debug)]
pub struct ServersArgs {
    /// Numbers of source servers; each value is one run
    #[arg(long, value_delimiter = ',', default_values_t = [2, 4, 20])]
    #[arg(value_parser = value_parser!(u16).range(2..=100))]
    pub servers: Vec<u16>,
    /// Rows to copy from all servers together, about 110 bytes each
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub rows: u32,
    /// Two-phase transfers in one backlog, and ordinary transactions in each of the others
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    pub transfers: u64,
    /// Workloads. All but `items` run only with the first number of servers
    #[arg(long, value_delimiter = ',', default_value = "items,tpcb,tables")]
    pub workloads: Vec<Workload>,
    /// Transactions per second of the steady load, on all servers together
    #[arg(long, value_name = "N", default_value_t = 500)]
    #[arg(value_parser = value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
    /// Duration of the steady load
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    pub seconds: u32,
    /// Round-trip time to the sources in milliseconds, such as 80; untorn is then 1 ms from the
    /// replica
    #[arg(long, value_name = "MS", default_value_t = 0)]
    pub distance: u64,
    /// How often to repeat each measurement
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = value_parser!(u16).range(1..)
    )]
    pub turns: u16,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

const FIRST_COPY: &str = "first copy";
const LONE_COMMIT: &str = "lone commit, median";
const START: &str = "start";
const ORDINARY: &str = "backlog of ordinary transactions";
const TRANSFERS: &str = "backlog of transfers";
const TPCB: &str = "TPC-B backlog";
const TABLES: &str = "backlog over 60 tables";
const STEADY: &str = "steady load";
const STEADY_DELAY: &str = "delay under steady load, median";

/// Runs `untorn bench servers`, and prints its results to `out`.
///
/// # Errors
/// Fails if a server or a competitor fails, or if rows differ.
pub async fn servers(args: &ServersArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    for (run, &servers) in args.servers.iter().enumerate() {
        let mut samples = Samples::new(servers);
        for &workload in &args.workloads {
            if run > 0 && workload != Workload::Items {
                continue;
            }
            let dir = args.output.scratch_dir("servers");
            let ServersArgs { ref pg_bin, rows, distance, .. } = *args;
            let layout = Layout { pg_bin, servers, rows, distance };
            let site = Site::start(layout, workload, &dir.path).await?;
            for number in 0..args.turns {
                Box::pin(Turn { args, site: &site, samples: &mut samples }.run(number)).await?;
            }
        }
        samples.print(args.output.format, out)?;
    }
    Ok(())
}

/// Takes every measurement once for each system.
struct Turn<'a> {
    args: &'a ServersArgs,
    site: &'a Site<'a>,
    samples: &'a mut Samples,
}

impl Turn<'_> {
    async fn run(mut self, number: u16) -> io::Result<()> {
        let Self { args, site, .. } = self;
        let mut order = [System::Native, System::Untorn];
        order.rotate_left(usize::from(number % 2));
        let mut competitors = Vec::new();
        for system in order {
            let mut competitor = site.prepare(system, number).await?;
            self.copy_and_restart(&mut competitor).await?;
            competitors.push(competitor);
        }

        // Both competitors are stopped while a backlog is written, so they apply the same one.
        load::write_ordinary(site, args.transfers).await?;
        match site.workload {
            Workload::Tpcb => self.apply_backlog(TPCB, &mut competitors).await?,
            Workload::Tables => self.apply_backlog(TABLES, &mut competitors).await?,
            Workload::Items | Workload::Application => {
                self.apply_backlog(ORDINARY, &mut competitors).await?;
                load::write_transfers(site, args.transfers).await?;
                self.apply_backlog(TRANSFERS, &mut competitors).await?;
                for competitor in &mut competitors {
                    self.follow_steady_load(competitor).await?;
                }
            }
        }
        site.verify_and_remove(competitors).await
    }

    /// Measures the first copy, lone commits and a restart, and leaves the competitor stopped.
    async fn copy_and_restart(&mut self, competitor: &mut Competitor) -> io::Result<()> {
        let Self { args, site, .. } = *self;
        let system = competitor.system;
        let copied = site.catch_up(competitor).await?;
        load::settle().await;
        if site.workload == Workload::Items {
            self.samples.record(FIRST_COPY, system, copied);
            // `pg_dump` connects directly, so it is comparable only without simulated latency.
            if args.distance == 0 {
                let dumped = match system {
                    System::Untorn => copied.milliseconds,
                    System::Native => site.dump_and_load().await?,
                };
                self.samples.record(DUMPED, system, Cost::elapsed(dumped));
            }
            let delays = load::lone_commits(site, competitor).await?;
            self.record_delays(LONE_COMMIT, system, delays);
        }
        site.stop_replication(competitor).await?;

        competitor.start = site.catch_up(competitor).await?;
        if site.workload == Workload::Items {
            self.samples.record(START, system, competitor.start);
        }
        site.stop_replication(competitor).await
    }

    async fn apply_backlog(
        &mut self,
        name: &str,
        competitors: &mut [Competitor],
    ) -> io::Result<()> {
        for competitor in competitors {
            let cost = self.site.catch_up(competitor).await?;
            self.samples.record(name, competitor.system, cost);
            self.samples.record(
                &format!("{name}, after the start"),
                competitor.system,
                cost.without(competitor.start),
            );
            self.site.stop_replication(competitor).await?;
        }
        Ok(())
    }

    async fn follow_steady_load(&mut self, competitor: &mut Competitor) -> io::Result<()> {
        let Self { args, site, .. } = *self;
        site.catch_up(competitor).await?;
        load::settle().await;
        let meter = site.start_meter(competitor).await?;
        let delays = load::steady(site, competitor, args.rate, args.seconds).await?;
        self.samples.record(STEADY, competitor.system, site.cost_since(&meter, competitor).await?);
        self.record_delays(STEADY_DELAY, competitor.system, delays);
        site.stop_replication(competitor).await
    }

    fn record_delays(&mut self, median: &str, system: System, mut delays: Vec<f64>) {
        for (name, fraction) in
            [(median, 0.5), (&median.replace("median", "99th percentile"), 0.99)]
        {
            self.samples.record(name, system, Cost::elapsed(percentile(&mut delays, fraction)));
        }
    }
}
