#!/usr/bin/env bash
# All tests: unit and property tests, the commit protocol with each of its rules broken on purpose,
# a cluster of real processes, the same dying at each step of a commit, redis-py against it, two browsers
# that chat, and frameworks for jobs, locks, limits, messages and sessions.
#
#   ./test.sh              everything
#   ./test.sh rust         without Python: unit, simulated and cluster tests
#   ./test.sh clients      redis-py and browsers only
#   ./test.sh frameworks   Celery, BullMQ and the others only; one of them with PYTEST_ADDOPTS='-k celery'
#
# Nodes are killed, paused and cut off for some seconds a test; for five minutes each, and 20 kills of
# a leader timed, by
#
#   QUORATE_FAULT_SECONDS=300 QUORATE_FAULT_SEED=7 \
#       cargo test --test history --test cluster -- nemesis:: failover:: --nocapture --test-threads 1
#
# Needs cargo, redis-server 7.0 to be compared with and, for clients and frameworks, Python 3.11 with venv, Chromium
# and Node.js with npm. Nothing is installed outside target/. Without redis-server, Chromium (with its driver) or
# Node.js what needs them is skipped, and says so; whatever else is missing fails.
set -euo pipefail
cd "$(dirname "$0")"

what=${1:-all}
case $what in
    all | rust | clients | frameworks) ;;
    *)
        echo "usage: ./test.sh [all|rust|clients|frameworks]" >&2
        exit 2
        ;;
esac

target=${CARGO_TARGET_DIR:-target}
step() { printf '\n== %s\n' "$*"; }

if [[ $what == all || $what == rust ]]; then
    step "unit tests"
    cargo test --locked --workspace --lib --bins
    step "documentation examples"
    cargo test --locked --doc
    step "tidy, and the other tests that start no process"
    cargo test --locked --test tidy --test fuzz_corpus
    step "a cluster of processes"
    cargo test --locked --test cluster
    # With points in the binary, so this crate is built a second time; whatever is tested before and
    # after is tested without them.
    step "nodes that die at each step of a commit, of the log and of a snapshot"
    cargo test --locked --features failpoints --test cluster -- failpoints::
    step "recorded histories under faults, judged by linearizability checkers"
    cargo test --locked --test history
    step "20,000 commands side by side with redis-server"
    command -v redis-server >/dev/null || echo "SKIPPED: redis-server is not installed" >&2
    cargo test --locked --test differential
fi

# Runs the tests of one folder of tests/ with the packages that it pins.
python_tests() {
    # The binary that the tests of the cluster have: it is optimised, and need not be built again.
    [[ -n ${QUORATE_BINARY:-} ]] || cargo test --locked --no-run --test cluster
    tests/install.sh "$1"
    local built
    built=$(cd "$target" && pwd)
    QUORATE_BINARY=${QUORATE_BINARY:-$built/debug/quorate} NODE_PATH=$built/$1/node_modules \
        PYTHONDONTWRITEBYTECODE=1 "$built/$1/venv/bin/python" -m pytest -q "tests/$1"
}

if [[ $what == all || $what == clients ]]; then
    step "redis-py, and two browsers"
    python_tests clients
fi

if [[ $what == all || $what == frameworks ]]; then
    step "frameworks at work, quietly and while leaders are killed"
    python_tests frameworks
fi

step "all tests passed"
