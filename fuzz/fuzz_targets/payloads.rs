//! Fuzzes the value payloads accepted by `RESTORE` and `RESTORE-NATIVE`.

#![no_main]

#[path = "../checks.rs"]
#[allow(dead_code)]
mod checks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| checks::payloads(data));
