//! Fuzzes the packed encodings of small collections, as read from disk or received from a peer.

#![no_main]

#[path = "../checks.rs"]
#[allow(dead_code)]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::packed(data));
