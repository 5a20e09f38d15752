# shellcheck shell=bash
# The parts that test.sh, .ci/run and .ci/extended share. Each of them defines its steps as functions,
# and passes their names to `run_steps`. The current directory must be the repository's root.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH=$target/tools/bin:$PATH

# Incremental state speeds up later builds, but slows down the first. A fresh checkout that is tested
# once does better without it, so only test.sh uses it, and only outside CI.
[[ $0 == *test.sh && -z ${CI:-} ]] || export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

# The seed of the property tests. Only .ci/extended changes it.
export PROPTEST_RNG_SEED=1

# The process tests that belong to test.sh. They cover the command line, real files and signals.
# shellcheck disable=SC2034
basic_process_tests=(binary:: durability:: standalone::)

# Every command selects the whole workspace, so that all of them share one build of the dependencies.
cargo_test() { cargo test --locked --workspace --no-fail-fast "$@"; }

# Process tests mostly wait, so two of them share a core.
process_test() {
    local threads=${RUST_TEST_THREADS:-$((2 * $(getconf _NPROCESSORS_ONLN)))}
    RUST_TEST_THREADS=$threads cargo_test "$@"
}

# The simulator's tests and its program. Unlike `cargo simulate`, these reuse the libraries of the unit
# tests: the program is slower, but builds in a fraction of the time.
scenario_test() { cargo_test --features simulation --example simulate "$@"; }
simulate() {
    cargo build --locked --workspace --features simulation --example simulate
    "$target/debug/examples/simulate" "$@"
}

# Usage: run_steps "ALL STEPS" [CHOSEN STEP...]
#
# Runs the chosen steps, or all of them, and prints the time of each. A failed step does not stop the
# later ones, so one run reports all failures.
run_steps() {
    local all=$1 steps step begun status failures=0 table=
    shift
    read -ra steps <<<"${*:-$all}"
    for step; do
        [[ " $all " == *" $step "* ]] && continue
        echo "$0: unknown step '$step': choose from $all" >&2
        exit 2
    done
    for step in "${steps[@]}"; do
        printf '\n==== [%4d s] %s\n' "$SECONDS" "$step"
        begun=$SECONDS
        # As the condition of `if` or `||`, the step would run without `set -e`.
        set +e
        (
            set -e
            "step_$step"
        )
        status=$?
        set -e
        ((status == 0)) && status=passed || status=FAILED failures=$((failures + 1))
        printf -v table '%s%-12s %5d s  %s\n' "$table" "$step" $((SECONDS - begun)) "$status"
    done
    printf '\n==== %s\n%s%-12s %5d s\n' "$0" "$table" total "$SECONDS"
    ((failures == 0))
}
