//! The `untorn` binary. Its body is in the library, because the compiler would otherwise generate
//! all async code a second time.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    untorn::cli::program()
}
