//! The `landline` program: reads the command line and the settings, starts the logs, and runs what was asked for.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    landline::use_worker_processes();
    landline::run()
}
