//! The `quorate` binary. Runs the role selected by the arguments and returns its exit code.

#![forbid(unsafe_code)]

use quorate_sys::memory;
use std::process::ExitCode;

// Cargo merges the features of all packages in one build, so a test could enable this one by
// accident.
const _: () = assert!(
    !quorate_base::TESTING,
    "the `testing` feature can break protocol rules: use it only with `cargo test --lib`"
);

#[global_allocator]
static ALLOCATOR: memory::Allocator = memory::Allocator;

fn main() -> ExitCode {
    memory::keep_freed_memory();
    quorate::cli::run(std::env::args_os().collect())
}
