#!/usr/bin/env bash
# Runs the tests that need only Linux, Rust and a C compiler. CONTRIBUTING.md lists the other tiers.
#
#   ./test.sh             all steps
#   ./test.sh scenarios   only the named steps
set -euo pipefail
cd "$(dirname "$0")"
source .ci/steps.sh

# One build serves the unit tests and the process tests.
step_build() { cargo_test --no-run --lib --test tidy --test fuzz_corpus --test cluster; }

# Unit and golden tests, the rules for the sources, and the samples of the fuzzers.
step_unit() { cargo_test --lib --test tidy --test fuzz_corpus -- --quiet; }

# Whole clusters in simulated time.
step_scenarios() {
    yield_cpu
    scenario_test -- --quiet --skip history::
}

# Real processes.
step_processes() {
    process_test --test cluster -- --quiet "${basic_process_tests[@]}" "${slow_process_tests[@]/#/--skip=}"
}

run_steps "build processes+unit+scenarios" "$@"
