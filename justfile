# Shortcuts for common development commands.

# Runs three nodes in one process on loopback
run *args:
    cargo run --release -- {{args}}

# Runs the tests that need only Rust; `just test scenarios` runs one step
test *args:
    ./test.sh {{args}}

# Checks to run between edits. Name the crate if the edit was in crates/: `just quick store`
quick crate="":
    cargo fmt --all --check
    cargo clippy --locked --package {{ if crate == "" { "quorate" } else { "quorate-" + crate } }} --all-targets -- -D warnings
    cargo test --locked --package {{ if crate == "" { "quorate" } else { "quorate-" + crate } }} --lib -- --skip simulation
    # Through cargo, this test would build the binary, although it only reads the sources.
    CARGO_MANIFEST_DIR="$PWD" rustc --edition 2024 --test -o "${CARGO_TARGET_DIR:-target}/tidy" tests/tidy.rs
    "${CARGO_TARGET_DIR:-target}/tidy" --quiet

# Runs all checks that must pass before a merge
ci *args:
    .ci/run {{args}}

# Runs the slow checks and new seeds
extended *args:
    .ci/extended {{args}}

# Formats and lints
lint:
    cargo fmt --all
    cargo clippy --workspace --all-targets -- -D warnings

# Measures throughput over time, as CSV
bench *args:
    bench/throughput.sh {{args}}

# Runs microbenchmarks of the store and the codecs
micro *args:
    cargo bench --locked --bench micro -- {{args}}

# Any benchmark of bench/run, for example `just measure strings --against valkey-server`
measure *args:
    bench/run {{args}}

# Checks the instructions per operation against bench/budgets.ini
budgets *args:
    bench/run budgets {{args}}
