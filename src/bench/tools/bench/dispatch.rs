//! Runs the benchmark that the command line names.

use crate::SpawnWorker;
use crate::bench::{self, Bench};
use futures::future::LocalBoxFuture;
use std::io::{self, Write};

pub fn run(
    bench: Bench,
    mut out: &mut (dyn Write + Send),
    spawn_worker: SpawnWorker,
) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move {
        let out = &mut out;
        match bench {
            Bench::Race(args) => bench::race::race(&args, out).await,
            Bench::Torn(args) => bench::torn::torn(&args, out).await,
            Bench::Servers(args) => bench::servers::servers(&args, out).await,
            Bench::Application(args) => Box::pin(bench::servers::application(&args, out)).await,
            Bench::Sessions(args) => Box::pin(bench::sessions::sessions(&args, out)).await,
            Bench::Changes(args) => Box::pin(bench::changes::changes(&args, out)).await,
            Bench::Impact(args) => Box::pin(bench::impact::impact(&args, out)).await,
            Bench::Embedded(args) => bench::embedded::embedded(&args, out, spawn_worker).await,
            Bench::Cdc(args) => bench::cdc::cdc(&args, out, spawn_worker).await,
            Bench::Takeover(args) => Box::pin(bench::takeover::takeover(&args, out)).await,
            Bench::Scale(args) => bench::scale::scale(&args, out).await,
        }
    })
}
