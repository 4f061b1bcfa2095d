//! Compares what untorn and subscriptions cost when there is nothing to replicate: the CPU time of
//! a start, and of each second in which no source is written.
//!
//! Only one system runs at a time. Its CPU time is that of the daemon, of the replica's server, and
//! of its sessions at the sources.

use clap::{Args, value_parser};
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;
use untorn_control::terminal::Format;
use untorn_control::terminal::table::TextTable;
use untorn_tools::bench::CommonArgs;
use untorn_tools::bench::servers::Workload;
use untorn_tools::bench::servers::cost::{Cost, CpuTime};
use untorn_tools::bench::servers::site::{Competitor, Layout, Site, System};

/// The options of `idle`.
#[derive(Args, Debug)]
pub struct IdleArgs {
    /// Numbers of source servers; each value is one run
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [4, 20])]
    #[arg(value_parser = value_parser!(u16).range(1..=100))]
    pub servers: Vec<u16>,
    /// Use the tables of this workload [default: those of `untorn bench application`]
    #[arg(long)]
    pub workload: Option<Workload>,
    /// Rows on all servers together
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    pub rows: u32,
    /// How long each system is idle. The daemon's CPU time is counted in steps of 10 ms
    #[arg(long, value_name = "N", default_value_t = 20)]
    #[arg(value_parser = value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// How often to repeat each measurement; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub turns: u16,
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

/// The time after a start that is measured separately. Work that a start postpones shows there, and
/// does not count as idle.
const AFTER_START: Duration = Duration::from_secs(3);

/// What one system has needed in one turn.
struct Turn {
    /// Until a row that each source has committed meanwhile is visible.
    start: CpuTime,
    after_start: CpuTime,
    idle_second: CpuTime,
}

/// The median turn of each system, for one measure.
struct Comparison {
    name: &'static str,
    untorn: CpuTime,
    subscriptions: CpuTime,
}

/// Runs `idle`, and prints its results to `out`.
///
/// # Errors
/// Fails if a server or a competitor fails, or if rows differ.
pub async fn idle(args: &IdleArgs, out: &mut impl Write) -> io::Result<()> {
    for &servers in &args.servers {
        let dir = args.output.scratch_dir("idle");
        let layout = Layout { pg_bin: &args.pg_bin, servers, rows: args.rows, distance: 0 };
        let workload = args.workload.unwrap_or(Workload::Application);
        let site = Site::start(layout, workload, &dir.path).await?;
        let mut subscriber = first_copy(&site, System::Native).await?;
        let mut daemon = first_copy(&site, System::Untorn).await?;

        let mut subscriptions = Vec::new();
        let mut untorn = Vec::new();
        for _ in 0..args.turns {
            subscriptions.push(turn(args, &site, &mut subscriber).await?);
            untorn.push(turn(args, &site, &mut daemon).await?);
        }
        site.verify_and_remove(vec![subscriber, daemon]).await?;

        let compare = |name, measure: fn(&Turn) -> CpuTime| Comparison {
            name,
            untorn: median(&untorn, measure),
            subscriptions: median(&subscriptions, measure),
        };
        let comparisons = [
            compare("start", |turn| turn.start),
            compare("after the start", |turn| turn.after_start),
            compare("idle second", |turn| turn.idle_second),
        ];
        match args.output.format {
            Format::Text => print_table(servers, &comparisons, out)?,
            Format::Json => print_json(servers, &comparisons, out)?,
        }
    }
    Ok(())
}

/// Sets a system up, lets it copy the rows, and stops it.
async fn first_copy(site: &Site<'_>, system: System) -> io::Result<Competitor> {
    let mut competitor = site.prepare(system, 0).await?;
    site.catch_up(&mut competitor).await?;
    sleep(AFTER_START).await;
    site.stop_replication(&mut competitor).await?;
    Ok(competitor)
}

async fn turn(args: &IdleArgs, site: &Site<'_>, competitor: &mut Competitor) -> io::Result<Turn> {
    let start = site.catch_up(competitor).await?;
    let after_start = watch(site, competitor, AFTER_START).await?;
    let idle = watch(site, competitor, Duration::from_secs(args.seconds)).await?;
    site.stop_replication(competitor).await?;

    let seconds = idle.milliseconds / 1e3;
    let idle_second = CpuTime {
        daemon: idle.cpu.daemon / seconds,
        replica: idle.cpu.replica / seconds,
        log: idle.cpu.log / seconds,
        sources: idle.cpu.sources / seconds,
    };
    Ok(Turn { start: start.cpu, after_start: after_start.cpu, idle_second })
}

/// Leaves a running system alone, and returns its cost in that time.
async fn watch(site: &Site<'_>, competitor: &Competitor, duration: Duration) -> io::Result<Cost> {
    let meter = site.start_meter(competitor).await?;
    sleep(duration).await;
    site.cost_since(&meter, competitor).await
}

/// Returns a measure of the turn in which its total is the median.
fn median(turns: &[Turn], measure: fn(&Turn) -> CpuTime) -> CpuTime {
    let mut times: Vec<_> = turns.iter().map(measure).collect();
    times.sort_by(|one, other| one.total().total_cmp(&other.total()));
    times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

impl Comparison {
    fn ratio(&self) -> f64 {
        self.untorn.total() / self.subscriptions.total()
    }
}

fn print_table(servers: u16, comparisons: &[Comparison], out: &mut impl Write) -> io::Result<()> {
    let title = format!("{servers} SERVERS");
    let header =
        [title.as_str(), "SYSTEM", "RATIO", "CPU MS", "DAEMON", "REPLICA", "LOG", "SOURCES"];
    let mut table = TextTable::new(header);
    for comparison in comparisons {
        let ratio = format!("{:.1}", comparison.ratio());
        table.row(row(comparison.name, "untorn", &ratio, comparison.untorn));
        table.row(row("", "subscriptions", "", comparison.subscriptions));
    }
    writeln!(out, "{table}")
}

fn row(measure: &str, system: &str, ratio: &str, cpu: CpuTime) -> [String; 8] {
    [
        measure.to_owned(),
        system.to_owned(),
        ratio.to_owned(),
        format!("{:.2}", cpu.total()),
        format!("{:.2}", cpu.daemon),
        format!("{:.2}", cpu.replica),
        format!("{:.2}", cpu.log),
        format!("{:.2}", cpu.sources),
    ]
}

fn print_json(servers: u16, comparisons: &[Comparison], out: &mut impl Write) -> io::Result<()> {
    for comparison in comparisons {
        let line = serde_json::json!({
            "servers": servers,
            "measure": comparison.name,
            "times": comparison.ratio(),
            "untorn_cpu_ms": comparison.untorn,
            "subscriptions_cpu_ms": comparison.subscriptions,
        });
        writeln!(out, "{line}")?;
    }
    Ok(())
}
