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

# The process tests that belong to .ci/extended, because they compute for a long time. Slow scenarios and
# unit tests are marked with `#[ignore]`, which for a process test means that it needs another program.
# shellcheck disable=SC2034
slow_process_tests=(
    a_script_that_fails_on_every_guess two_redis_servers_agree replies_match_redis_during_splits
    every_write_command_of_every_server redis_cluster_is_followed_shard_by_shard
    clients_that_hold_too_much request_that_needs_too_much_memory scattered_members_can_be_removed
    large_message_is_stored_once replies_that_combine_many_parts many_large_replies_break_no_link
    chat_loses_no_messages_under_faults clients_catch_up_correctly_after_long_gaps random_acl_rules_match_redis
    servers_that_refuse_psync_are_copied browser_pages_through_keys_and_values selection_expiry_lag_and_failures
)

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
build_simulator() { cargo build --locked --workspace --features simulation --example simulate; }
simulate() {
    build_simulator
    "$target/debug/examples/simulate" "$@"
}

# Lets a step that only computes use the time in which its neighbours wait. This fails only if the
# priority is lower already.
yield_cpu() { renice -n 5 -p $BASHPID &>/dev/null || true; }

# Runs the step $1, and appends its row to the file $2. The caller must not test the status: as the
# condition of `if` or `||`, the step would run without `set -e`.
run_step() {
    local begun=$SECONDS result=passed status
    printf '\n==== [%4d s] %s\n' "$SECONDS" "$1"
    set +e
    (
        set -e
        "step_$1"
    )
    status=$?
    set -e
    ((status == 0)) || result=FAILED
    printf '%-12s %5d s  %s\n' "$1" $((SECONDS - begun)) $result >>"$2"
}

# Usage: run_steps "ALL STEPS" [CHOSEN STEP...]
#
# Runs the chosen steps, or all of them, and prints the time of each. A failed step does not stop the
# later ones, so one run reports all failures.
#
# Steps that are joined by `+` run side by side, and the output of each follows that of the one before.
# They start 3 s apart, because Cargo needs its lock to start a test, and a build holds that lock.
run_steps() {
    local all=$1 groups group steps step index logs
    shift
    read -ra groups <<<"${*:-$all}"
    for step; do
        [[ " ${all//+/ } " == *" $step "* ]] && continue
        echo "$0: unknown step '$step': choose from ${all//+/ }" >&2
        exit 2
    done
    logs=$(mktemp -d)
    # shellcheck disable=SC2064
    trap "rm -r '$logs'" EXIT
    for group in "${groups[@]}"; do
        IFS=+ read -ra steps <<<"$group"
        for ((index = 1; index < ${#steps[@]}; index++)); do
            (
                # A background job would ignore Ctrl-C.
                trap - INT
                sleep $((3 * index))
                run_step "${steps[index]}" "$logs/table"
            ) &>"$logs/${steps[index]}" &
        done
        run_step "${steps[0]}" "$logs/table"
        wait
        for step in "${steps[@]:1}"; do cat "$logs/$step"; done
    done
    printf '\n==== %s\n%s\n%-12s %5d s\n' "$0" "$(<"$logs/table")" total "$SECONDS"
    # A step that was killed has no row.
    read -ra steps <<<"${groups[*]//+/ }"
    (($(grep -c ' passed$' "$logs/table") == ${#steps[@]}))
}
