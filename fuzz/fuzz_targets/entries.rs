//! Fuzzes partition log entries, as read from disk or received from a leader.

#![no_main]

#[path = "../checks.rs"]
#[allow(dead_code)]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::entries(data));
