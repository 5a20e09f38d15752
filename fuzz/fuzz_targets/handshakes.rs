//! Fuzzes the node-to-node handshake with input from an unauthenticated connection.

#![no_main]

#[path = "../checks.rs"]
#[allow(dead_code)]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::handshakes(data));
