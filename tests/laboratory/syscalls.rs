//! `crashpoints` and `io`: the daemon processes a fixed load while one of its system calls on the
//! data directory (the nth of a thread since startup) kills it, fails, is slow, or writes short.
//! `strace` injects the fault into the ordinary binary. After at most one restart, all data must be
//! there. An I/O error must be fatal, and its message must name the directory.

use super::oracle::Oracle;
use super::trial::{self, Counts, count};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use untorn_report::{Options, Report};
use untorn_support::bank::bank;
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, source_of};
use untorn_support::postgres::Postgres;
use untorn_support::tables::until_equal;

/// The number of crash points in CI: every fifth of the load's calls.
const CRASHES: u64 = 20;
/// The number of failing calls in CI.
const FAILURES: u64 = 60;
/// The number of fault points per seed. A thread makes about a hundred calls for the load, so five
/// consecutive seeds crash it at every call, and twenty make each call fail in each way.
const PER_SEED: u64 = 20;
/// The distance between the calls that one seed tests.
const STEP: u64 = 5;
/// The number of transfers in the load.
const TRANSFERS: u64 = 8;
/// The system calls that modify a directory's contents.
const CALLS: &str = "write,pwrite64,writev,pwritev,fsync,fdatasync,sync_file_range,ftruncate,fallocate,rename,renameat,renameat2,unlink,unlinkat,mkdir";

/// The fault that is injected into a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Killed,
    Eio,
    Enospc,
    Slow,
    Short,
}

/// Runs `crashpoints`.
pub fn crashpoints(options: &Options) -> Report {
    trial::run_all(options, options.n.unwrap_or(CRASHES), PER_SEED, async |seed, points, counts| {
        run_seed(seed, points, &[Fault::Killed], counts).await;
    })
}

/// Runs `io`.
pub fn io(options: &Options) -> Report {
    trial::run_all(
        options,
        options.n.unwrap_or(FAILURES),
        PER_SEED,
        async |seed, points, counts| {
            run_seed(seed, points, &[Fault::Eio, Fault::Enospc, Fault::Slow, Fault::Short], counts)
                .await;
        },
    )
}

async fn run_seed(seed: u64, points: u64, faults: &[Fault], counts: &mut Counts) {
    let bank = bank(2, 500).await;
    let log = ["sled", "sqlite"][seed as usize % 2];
    let mut daemon = Daemon::new(&format!("{}[log]\nkind = \"{log}\"\n", source_of(&bank)));
    daemon.start();
    daemon.until_ready().await;
    assert!(daemon.terminate().success(), "the daemon did not shut down cleanly");
    let mut oracle = Oracle::default();
    for point in 0..points {
        let fault = faults[((point + seed / STEP) % faults.len() as u64) as usize];
        let call = 1 + seed % STEP + point * STEP;
        let log_start = daemon.log().len();
        let context = format!("{fault:?} at call {call}");
        daemon.start_under(&wrapper(fault, call, &daemon.data()));
        let transfer = format!("{seed}-{point}");
        let exit_status = load(&mut daemon, &bank, &transfer).await;
        let output = daemon.log().split_off(log_start);
        assert!(!output.contains("panicked at"), "{context}: the daemon panicked\n{output}");
        let outcome = match exit_status.map(|ended| ended.code()) {
            Some(None) if fault == Fault::Killed => "killed",
            Some(Some(1)) if fault != Fault::Killed => {
                let last = output.lines().last().unwrap_or_default();
                let names_dir = last.contains(&daemon.data().display().to_string());
                assert!(
                    names_dir,
                    "{context}: the error does not name the directory: {last}\n{output}"
                );
                "ended_by_name"
            }
            Some(code) => panic!("{context}: the daemon exited with {code:?}\n{output}"),
            None => {
                daemon.kill();
                "went_on"
            }
        };
        count(counts, outcome);
        let kind = match fault {
            Fault::Killed => "kills",
            Fault::Eio => "EIO",
            Fault::Enospc => "ENOSPC",
            Fault::Slow => "slow",
            Fault::Short => "short_writes",
        };
        count(counts, kind);
        daemon.start();
        daemon
            .until(&format!("{transfer} after {context}"), || find_transfer(&daemon, &transfer))
            .await;
        oracle.check(&daemon, bank.len(), counts);
        daemon.kill();
    }
    daemon.start();
    for table in ["public.accounts", "public.legs", "public.filler"] {
        until_equal(&daemon, &bank, table).await;
    }
}

/// Runs transfers, and waits until they are all visible or the daemon has exited.
async fn load(
    daemon: &mut Daemon,
    bank: &[Postgres],
    transfer: &str,
) -> Option<std::process::ExitStatus> {
    for number in 0..=TRANSFERS {
        let name =
            if number == TRANSFERS { transfer.to_owned() } else { format!("{transfer}.{number}") };
        for (server, postgres) in bank.iter().enumerate() {
            let (account, amount) = (server * 1000 + number as usize + 1, [-1, 1][server]);
            postgres
                .execute(&format!(
                    "BEGIN; UPDATE accounts SET balance = balance + {amount} WHERE id = {account};
                     INSERT INTO legs VALUES ('{name}', {server}, 2); PREPARE TRANSACTION '{name}'"
                ))
                .await;
        }
        for postgres in bank {
            postgres.execute(&format!("COMMIT PREPARED '{name}'")).await;
        }
    }
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(exit_status) = daemon.try_wait() {
            return Some(exit_status);
        }
        if find_transfer(daemon, transfer).is_some() {
            return None;
        }
        assert!(
            Instant::now() < deadline,
            "the transfer is not visible, and the daemon has not exited\n{}",
            daemon.log()
        );
        sleep(Duration::from_millis(50)).await;
    }
}

fn find_transfer(daemon: &Daemon, transfer: &str) -> Option<()> {
    let rows = daemon.scan("public.legs", "safe", "csv").ok()?;
    (rows.lines().filter(|row| row.starts_with(&format!("{transfer},"))).count() == 2).then_some(())
}

/// Returns the wrapper command that injects the fault into the daemon's `call`th system call on its
/// data directory.
fn wrapper(fault: Fault, call: u64, data: &Path) -> Vec<String> {
    let inject = match fault {
        Fault::Killed => format!("signal=KILL:when={call}"),
        Fault::Eio => format!("error=EIO:when={call}"),
        Fault::Enospc => format!("error=ENOSPC:when={call}..{}", call + 3),
        Fault::Slow => format!("delay_enter=500000:when={call}..{}", call + 5),
        Fault::Short => {
            // Writes past this offset are cut short, then rejected.
            let largest = paths(data)
                .iter()
                .filter_map(|path| path.metadata().ok())
                .map(|metadata| metadata.blocks() * 512)
                .max();
            let limit = largest.unwrap_or_default() + call * 97;
            return ["env", "--ignore-signal=XFSZ", "prlimit", &format!("--fsize={limit}")]
                .map(str::to_owned)
                .into();
        }
    };
    let mut strace: Vec<String> =
        ["strace", "-D", "-f", "-qqq", "-o", "/dev/null", "-e", &format!("trace={CALLS}")]
            .map(str::to_owned)
            .into();
    strace.extend(["-e".to_owned(), format!("inject={CALLS}:{inject}")]);
    strace.extend(
        paths(data).into_iter().flat_map(|path| ["-P".to_owned(), path.display().to_string()]),
    );
    strace
}

/// Returns a directory and everything under it.
fn paths(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_owned()];
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        found.extend(if path.is_dir() { paths(&path) } else { vec![path] });
    }
    found
}
