//! The program behind `scripts/bench/nodes`. Some nodes run in this process, so it has the allocator, the panic hook and
//! the threads of a server.
#![allow(clippy::print_stderr, reason = "this is a program on a terminal")]

use std::process::ExitCode;

use clap::Parser;
use cli_core::{Failure, failed};
use mimalloc::MiMalloc;
use zeroizing_alloc::ZeroAlloc;

#[global_allocator]
static ZEROING: ZeroAlloc<MiMalloc> = ZeroAlloc(MiMalloc);

fn main() -> ExitCode {
    let Err(failure) = run(bench::Arguments::parse()) else { return ExitCode::SUCCESS };
    if !failure.is_silent() {
        eprintln!("bench: {failure}");
    }
    ExitCode::from(failure.code())
}

fn run(arguments: bench::Arguments) -> Result<(), Failure> {
    runtime::process::install_panic_hook(runtime::process::TABLE_THREADS);
    runtime::tls::install_provider();

    let tokio = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(failed)?;
    let result = tokio.block_on(bench::run(arguments));

    // Do not wait for the nodes of an interrupted benchmark.
    tokio.shutdown_background();
    result
}
