//! The `untorn` program.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    untorn::cli::program(env!("UNTORN_REVISION"))
}
