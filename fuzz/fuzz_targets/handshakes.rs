//! Fuzzes the handshake between nodes, as a stranger may go about it.

#![no_main]

#[path = "../checks.rs"]
#[allow(dead_code)]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::handshakes(data));
