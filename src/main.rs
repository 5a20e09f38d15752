//! The `quorate` binary. Runs the role selected by the arguments and returns its exit code.

#![forbid(unsafe_code)]

use quorate_sys::memory;
use std::process::ExitCode;

// Cargo merges the features of all packages in one build, so a test could enable this one by
// accident.
#[cfg(feature = "simulation")]
compile_error!(
    "the `simulation` feature replaces sockets and files: use it only with `cargo simulate`"
);

#[global_allocator]
static ALLOCATOR: memory::MeteredAllocator = memory::MeteredAllocator;

fn main() -> ExitCode {
    memory::keep_freed_memory();
    quorate::cli::run(std::env::args_os().collect())
}
