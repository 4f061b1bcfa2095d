//! Transactions on a table of one's own, beside the bare store. On both sides as many clients read and write the same keys, and each
//! waits until its commit is durable. Both are called within this process.

mod bare;
mod keys;
mod own;

use super::CommonArgs;
use super::server::Folder;
use crate::admin::Format;
use crate::tablet::engine::Worker;
use bare::BareStore;
use clap::Args;
use keys::{KeyDraw, Spread};
use own::OwnTable;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Rows that a transaction reads and writes.
const ROWS_EACH: usize = 4;
const VALUE: [u8; 100] = [b'x'; 100];
/// Whole scans of each side; the first and the fastest count.
const SCANS: usize = 5;

/// `untorn bench tablet`.
#[derive(Args, Debug)]
pub struct TabletArgs {
    /// Tablets, one point each for uniform keys and for Zipf 0.99
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1, 2, 4], value_parser = clap::value_parser!(u16).range(1..=64))]
    pub tablets: Vec<u16>,
    /// Rows of the table; they are written by one transaction, beside small ones
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    pub rows: u64,
    /// Clients at once
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub clients: u64,
    /// How long each side is measured at each point
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// Where it keeps and prints.
    #[command(flatten)]
    pub output: CommonArgs,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
struct TabletPoint {
    tablets: u16,
    keys: Spread,
    transactions_per_second: f64,
    store_transactions_per_second: f64,
    times_store: f64,
    /// Of all attempts. The bare store looks for none.
    conflicts: f64,
    /// Of one client's transactions, from begin to the commit's answer.
    commit_p50_ms: f64,
    store_write_p50_ms: f64,
    times_store_write: f64,
    scanned_rows_per_second: f64,
    times_store_iteration: f64,
    /// Of the first scan, which finds nothing in the cache of pages.
    first_times_store_iteration: f64,
    /// The transaction that wrote all rows, and the slowest small one beside it.
    load_seconds: f64,
    slowest_beside_load_ms: f64,
    open_transaction_bytes: u64,
}

/// One side of the comparison.
#[async_trait::async_trait]
trait Contender: Send + Sync + 'static {
    /// Reads these rows and writes them again; whether that has committed.
    async fn transact(&self, keys: [u64; ROWS_EACH]) -> io::Result<bool>;

    /// Reads every row in key order, and counts them.
    async fn scan(self: Arc<Self>) -> io::Result<u64>;
}

#[derive(Default)]
struct Load {
    /// Of those that committed.
    latencies: Vec<Duration>,
    conflicts: u64,
    seconds: f64,
}

impl Load {
    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds
    }

    fn p50_ms(mut self) -> f64 {
        self.latencies.sort_unstable();
        self.latencies.get(self.latencies.len() / 2).map_or(0.0, |median| median.as_secs_f64() * 1e3)
    }
}

async fn load(side: &Arc<impl Contender>, draw: KeyDraw, clients: u64, lasts: Duration) -> io::Result<Load> {
    let (begun, mut tasks) = (Instant::now(), JoinSet::new());
    for client in 0..clients {
        let side = Arc::clone(side);
        tasks.spawn(async move {
            let (mut chance, mut load) = (SmallRng::seed_from_u64(client), Load::default());
            while begun.elapsed() < lasts {
                let asked = Instant::now();
                if side.transact(std::array::from_fn(|_| draw.key(&mut chance))).await? {
                    load.latencies.push(asked.elapsed());
                } else {
                    load.conflicts += 1;
                    // As a client would that has to come again over a network.
                    tokio::task::yield_now().await;
                }
            }
            io::Result::Ok(load)
        });
    }
    let mut all = Load::default();
    for load in tasks.join_all().await {
        let mut load = load?;
        all.latencies.append(&mut load.latencies);
        all.conflicts += load.conflicts;
    }
    Ok(Load { seconds: begun.elapsed().as_secs_f64(), ..all })
}

/// Rows a second of the first scan, and of the fastest.
async fn scan_rates(side: &Arc<impl Contender>, rows: u64) -> io::Result<[f64; 2]> {
    let mut rates = [0.0; SCANS];
    for rate in &mut rates {
        let (begun, scanned) = (Instant::now(), Arc::clone(side).scan().await?);
        if scanned != rows {
            return Err(io::Error::other(format!("a scan has {scanned} rows of {rows}")));
        }
        *rate = rows as f64 / begun.elapsed().as_secs_f64();
    }
    Ok([rates[0], rates.into_iter().fold(0.0, f64::max)])
}

/// Scans, then one client, then all.
async fn measure(side: &Arc<impl Contender>, args: &TabletArgs, draw: KeyDraw) -> io::Result<([f64; 2], f64, Load)> {
    let lasts = Duration::from_secs(args.seconds);
    let (scanned, alone) = (scan_rates(side, args.rows).await?, load(side, draw, 1, lasts / 3).await?);
    Ok((scanned, alone.p50_ms(), load(side, draw, args.clients, lasts).await?))
}

/// Measures every point. `spawn` runs a tablet store's worker on a thread of its own.
///
/// # Errors
/// A folder, the output, or a side failed.
pub async fn tablet(
    args: &TabletArgs,
    out: &mut (impl Write + Send),
    spawn: impl Fn(Worker) -> io::Result<()>,
) -> io::Result<()> {
    let name = format!("untorn-tablet-{}", std::process::id());
    let folder = Folder(args.output.dir.clone().unwrap_or_else(std::env::temp_dir).join(name));
    if args.output.format == Format::Text {
        writeln!(
            out,
            "tablets  keys       txn/s  × store  conflicts  p50 ms  × write  scan rows/s  × store  first  load s  beside ms  B open"
        )?;
    }
    let mut open_bytes = None;
    for (tablets, keys) in
        args.tablets.iter().flat_map(|tablets| [Spread::Uniform, Spread::Zipf].map(|keys| (*tablets, keys)))
    {
        let (draw, point) = (KeyDraw::new(keys, args.rows), folder.0.join(format!("{tablets}-{keys:?}")));
        let own = Arc::new(OwnTable::start(&point.join("untorn"), tablets, &spawn).await?);
        // Only memory that nobody has used before shows in the process' size.
        let open_transaction_bytes = *open_bytes.get_or_insert(own.open_transaction_bytes().await?);
        let (load_seconds, slowest) = own.fill(args.rows).await?;
        let ([first, scanned], p50, all) = measure(&own, args, draw).await?;
        own.stop().await;
        let bare = Arc::new(BareStore::filled(&point.join("bare"), tablets, args.rows)?);
        let ([store_first, store_scanned], store_p50, store) = measure(&bare, args, draw).await?;
        let measured = TabletPoint {
            tablets,
            keys,
            transactions_per_second: all.rate(),
            store_transactions_per_second: store.rate(),
            times_store: all.rate() / store.rate(),
            conflicts: all.conflicts as f64 / (all.conflicts as f64 + all.latencies.len() as f64),
            commit_p50_ms: p50,
            store_write_p50_ms: store_p50,
            times_store_write: p50 / store_p50,
            scanned_rows_per_second: scanned,
            times_store_iteration: scanned / store_scanned,
            first_times_store_iteration: first / store_first,
            load_seconds,
            slowest_beside_load_ms: slowest.as_secs_f64() * 1e3,
            open_transaction_bytes,
        };
        print(&measured, args.output.format, out)?;
    }
    Ok(())
}

fn print(point: &TabletPoint, format: Format, out: &mut impl Write) -> io::Result<()> {
    match format {
        Format::Json => writeln!(out, "{}", serde_json::to_string(point)?)?,
        Format::Text => writeln!(
            out,
            "{:>7}  {:<7} {:>8.0} {:>8.2} {:>9.0}% {:>7.2} {:>8.2} {:>12.0} {:>8.2} {:>6.2} {:>7.2} {:>10.0} {:>7}",
            point.tablets,
            format!("{:?}", point.keys).to_lowercase(),
            point.transactions_per_second,
            point.times_store,
            point.conflicts * 100.0,
            point.commit_p50_ms,
            point.times_store_write,
            point.scanned_rows_per_second,
            point.times_store_iteration,
            point.first_times_store_iteration,
            point.load_seconds,
            point.slowest_beside_load_ms,
            point.open_transaction_bytes,
        )?,
    }
    out.flush()
}
