//! The fuzz targets of `tests/prove fuzz`, in one program that libFuzzer drives. An environment
//! variable selects the target; without it, the program prints the targets' names. The program
//! generates its own seed corpus from valid messages.
//!
//! untorn's crates are instrumented with LLVM's SanitizerCoverage, which the stable compiler
//! supports (`tests/fuzz/instrument`). Stable has no address sanitizer, but code without `unsafe`
//! needs none.

#![no_main]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a violated property is a finding")]

mod configuration;
mod console;
mod formats;
mod pgoutput;
mod records;
mod services;

use std::path::Path;
use std::process::exit;
use std::sync::OnceLock;

/// A decoder, or a service's handlers.
struct Target {
    /// The name that selects it.
    name: &'static str,
    /// Accepts arbitrary bytes, and panics if a property is violated.
    run: fn(&[u8]),
    /// Returns valid inputs for the seed corpus.
    seeds: fn() -> Vec<Vec<u8>>,
}

const TARGETS: &[Target] = &[
    Target { name: "log_entry", run: formats::log_entry, seeds: formats::log_entries },
    Target { name: "log_snapshot", run: formats::log_snapshot, seeds: formats::log_snapshots },
    Target { name: "tablet_store", run: formats::tablet_store, seeds: formats::tablet_values },
    Target { name: "keys", run: formats::keys, seeds: formats::all_keys },
    Target { name: "pgoutput", run: pgoutput::stream, seeds: pgoutput::streams },
    Target { name: "rows", run: records::rows, seeds: records::all_rows },
    Target { name: "cdc_answers", run: records::responses, seeds: records::all_responses },
    Target { name: "cdc_service", run: services::cdc, seeds: services::cdc_calls },
    Target { name: "tablet_service", run: services::tablet, seeds: services::tablet_calls },
    Target {
        name: "transaction_service",
        run: services::transaction,
        seeds: services::transaction_calls,
    },
    Target { name: "admin_service", run: services::admin, seeds: services::admin_calls },
    Target { name: "configuration", run: configuration::file, seeds: configuration::files },
    Target { name: "addresses", run: configuration::address, seeds: configuration::addresses },
    Target { name: "console_connection", run: console::connection, seeds: console::connections },
    Target { name: "console_text", run: console::text, seeds: console::texts },
    Target { name: "console_copy", run: console::copy_from, seeds: console::copies },
    Target { name: "console_value", run: console::value, seeds: console::values },
];

static CHOSEN: OnceLock<&Target> = OnceLock::new();

libfuzzer_sys::fuzz_target!(init: choose(), |data: &[u8]| (CHOSEN.get().unwrap().run)(data));

/// Selects the target that `UNTORN_FUZZ` names, and writes its seed corpus to the directory
/// `UNTORN_FUZZ_SEEDS`.
fn choose() {
    let name = std::env::var("UNTORN_FUZZ").unwrap_or_default();
    let Some(target) = TARGETS.iter().find(|target| target.name == name) else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        exit(i32::from(!name.is_empty()));
    };
    if let Some(dir) = std::env::var_os("UNTORN_FUZZ_SEEDS") {
        for (number, seed) in (target.seeds)().into_iter().enumerate() {
            (target.run)(&seed);
            std::fs::write(Path::new(&dir).join(format!("seed-{number}")), seed).unwrap();
        }
    }
    let _ = CHOSEN.set(target);
}
