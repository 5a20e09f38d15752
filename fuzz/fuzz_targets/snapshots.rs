//! Fuzzes snapshots and backup files, as read from disk or received from a node.

#![no_main]

#[path = "../checks.rs"]
#[allow(dead_code)]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::snapshots(data));
