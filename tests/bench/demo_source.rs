//! Measures the demo's source: microseconds per transaction to generate it, write it to the WALs
//! and encode it as protocol records. The source shares two cores with the rest of the demo, so it
//! must cost far less than the replication that it measures.

use prost::Message;
use std::time::{Duration, Instant};
use untorn_api::proto::cdc::GetCdcRecordsResponse;
use untorn_api::tablet::change_log::{ChangeLog, ReadChanges};
use untorn_core::record::OpId;
use untorn_tools::demo::bank::Bank;
use untorn_tools::demo::source::{DemoSource, WorkloadStep};
use untorn_tools::demo::workload::Workload;

const TABLETS: u16 = 4;
const ACCOUNTS: u32 = 1_000;
const STEPS: u32 = 3_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(measure())
}

async fn measure() -> Result<(), Box<dyn std::error::Error>> {
    let universe = DemoSource::new(TABLETS, ACCOUNTS, 1);
    let mut bank = Bank::new(ACCOUNTS);
    let mut workload = Workload::new(TABLETS, ACCOUNTS, 1);
    let mut step = WorkloadStep::new(TABLETS.into());
    let mut committed = Vec::new();
    workload.opening(&mut bank, &mut step);
    let mut generating = Duration::ZERO;
    let mut sending = Duration::ZERO;
    let mut bytes = 0;
    let mut after = vec![OpId::ZERO; TABLETS.into()];
    for number in 1..=STEPS {
        let started_at = Instant::now();
        workload.step(64, &mut bank, &mut step, &mut committed);
        universe.append(&mut step);
        generating += started_at.elapsed();
        if number % 100 != 0 && number != STEPS {
            continue;
        }
        // Everything written so far becomes readable.
        tokio::time::sleep(Duration::from_millis(31)).await;
        for (name, after) in universe.names().iter().zip(&mut after) {
            loop {
                let started_at = Instant::now();
                let request = ReadChanges {
                    tablet: name.clone(),
                    reader: "bench".into(),
                    after: *after,
                    acknowledged: Some(*after),
                    max_bytes: 1 << 20,
                    wait: Duration::ZERO,
                    need_schemas: false,
                    ..ReadChanges::default()
                };
                let page = universe.read(request).await?;
                if page.records.is_empty() {
                    break;
                }
                *after = page.upto;
                let response = GetCdcRecordsResponse {
                    records: page.records,
                    ..GetCdcRecordsResponse::default()
                };
                bytes += response.encode_to_vec().len();
                sending += started_at.elapsed();
            }
        }
    }
    let micros_per_txn = |total: Duration| total.as_secs_f64() * 1e6 / committed.len() as f64;
    println!("{} transactions, {} bytes each", committed.len(), bytes / committed.len());
    println!(
        "to generate and write: {:.2} µs; to read and encode: {:.2} µs",
        micros_per_txn(generating),
        micros_per_txn(sending)
    );
    println!(
        "history: {:.1} bytes per transaction",
        bank.history_bytes() as f64 / committed.len() as f64
    );
    Ok(())
}
