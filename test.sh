#!/usr/bin/env bash
# Runs the tests. CONTRIBUTING.md describes each suite.
#
#   ./test.sh              unit, simulation and process tests; needs only Rust and a C compiler
#   ./test.sh all          also the eight suites below
#   ./test.sh redis        compares replies with Redis 8 and Valkey 9; needs .ci/install
#   ./test.sh clients      redis-py, two browsers and Prometheus; needs Python 3.11 with venv,
#                          Chromium, prometheus and promtool
#   ./test.sh frameworks   Celery, BullMQ and others; needs Python 3.11 with venv, Node.js, Sidekiq,
#                          Go with go-redis, and HAProxy
#   ./test.sh examples     the examples in the README and the manual; needs Python 3.11,
#                          redis-server, redis-cli and curl
#   ./test.sh kubernetes   the Helm chart, in network namespaces; needs Python 3.11 with venv, helm
#                          and curl
#   ./test.sh upgrade      a rolling upgrade from the previous cluster version; needs the git history
#                          and flock
#   ./test.sh simulation   whole clusters in simulated time, under faults; needs Python 3.11 and git
#   ./test.sh memory       the store and the Lua binding under AddressSanitizer
#   ./test.sh prebuild     only compiles the programs of the last three suites
#
# Packages for Python and Node.js are installed under target/.
set -euo pipefail
cd "$(dirname "$0")"
PATH=$PATH:$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/bin")

# Process tests mostly wait for timeouts, so two of them share a core.
threads=${RUST_TEST_THREADS:-$((2 * $(getconf _NPROCESSORS_ONLN)))}

step() { printf '\n== [%3d s] %s\n' "$SECONDS" "$*"; }

# Every command selects the whole workspace, so that all of them share one build of the dependencies.
cargo_test() { cargo test --locked --workspace --no-fail-fast "$@"; }

# Failpoints do nothing unless a test sets QUORATE_FAILPOINT, so one binary serves all suites.
binary_test() { cargo_test --features failpoints "$@"; }

rust() {
    step "unit tests and simulations"
    cargo_test --profile dev --features testing --lib
    step "source rules, fuzz samples, clusters of processes, and histories under faults"
    binary_test --test tidy --test fuzz_corpus --test cluster --test history -- --test-threads "$threads"
}

redis() {
    step "comparison with redis-server and redis-cli"
    require redis-server redis-server-8 valkey-server redis-cli script
    binary_test --test differential
    binary_test --test cluster -- --ignored --skip upgrade::
}

clients() {
    step "redis-py, browsers and Prometheus"
    require chromedriver prometheus promtool
    python_tests clients
}

frameworks() {
    step "frameworks, with and without node failures"
    require node npm ruby sidekiq go haproxy redis-server
    python_tests frameworks
}

examples() {
    step "examples in the README and the manual"
    require python3 redis-server redis-cli curl
    [[ -n ${QUORATE_BINARY:-} ]] || binary_test --no-run --test cluster
    QUORATE_BINARY=${QUORATE_BINARY:-${CARGO_TARGET_DIR:-target}/debug/quorate} \
        python3 -B -m unittest discover --start-directory tests/examples
}

kubernetes() {
    step "the Helm chart"
    require helm curl ip
    python_tests kubernetes
}

upgrade() {
    step "rolling upgrade from the previous cluster version"
    build_previous
    binary_test --test cluster -- --ignored upgrade::
}

# Builds the last commit before the newest version was raised, and exports the binary's path as
# QUORATE_PREVIOUS. Set that variable to use a released binary instead.
build_previous() {
    [[ -z ${QUORATE_PREVIOUS:-} ]] || return 0
    require git flock
    local file=crates/cluster/src/version.rs root raised dir
    root=$(realpath -m "${CARGO_TARGET_DIR:-target}/previous")
    mkdir -p "$root"
    # The lock makes this wait for a concurrent `./test.sh prebuild`. Commands that may leave a daemon
    # behind do not inherit it.
    {
        flock 9
        if [[ -n ${CI:-} && $(git rev-parse --is-shallow-repository) == true ]]; then
            git fetch --quiet --unshallow 9>&-
        fi
        raised=$(git log --max-count=1 --format=%H -S"$(grep 'const NEWEST:' $file)" -- $file)
        if ! git rev-parse --quiet --verify "$raised^" >/dev/null; then
            echo "test.sh: the previous version is not in this clone: run git fetch --unshallow" >&2
            exit 1
        fi
        dir=$root/$raised
        if [[ ! -x $dir/quorate ]]; then
            mkdir -p "$dir/source"
            git archive "$raised^" | tar -x -C "$dir/source"
            # The binary serves one short test, so optimising it would cost more than it saves.
            cargo build --locked --manifest-path "$dir/source/Cargo.toml" --target-dir "$dir/source/target" \
                --config profile.dev.opt-level=0 --config profile.dev.debug=false \
                --config profile.dev.incremental=false 9>&-
            mv "$dir/source/target/debug/quorate" "$dir/quorate"
            rm -rf "$dir/source"
        fi
    } 9>"$root/lock"
    export QUORATE_PREVIOUS=$dir/quorate
}

# The first seed is derived from the sources. Every change therefore gets new seeds, and a failure in
# CI can be repeated.
simulation() {
    step "whole-cluster simulation"
    require python3 git
    tests/simulation/mutants.py --check
    simulator test -- --skip history::
    simulator build
    local first simulate=${CARGO_TARGET_DIR:-target}/debug/examples/simulate
    first=$(git ls-files --stage src crates tests/simulation | cksum)
    "$simulate" verify --first "${first% *}"
    "$simulate" search --first "${first% *}" --seeds 400 --seconds 100
    "$simulate" search --first "${first% *}" --seeds 200 --seconds 80 --resize
}

# Runs the cargo command $1 on the simulator. Unlike `cargo simulate`, this reuses the libraries of the
# unit tests. That suits a short search: the program is slower, but builds in a fraction of the time.
simulator() {
    local package optimised=()
    for package in quorate quorate-transport quorate-wal quorate-wire; do
        optimised+=(--config "profile.test.package.$package.opt-level=2")
    done
    cargo "$1" --locked --workspace --profile test --features simulation,testing --example simulate \
        "${optimised[@]}" "${@:2}"
}

memory() {
    step "unsafe code under AddressSanitizer"
    sanitizer_test
}

# Stable Rust ships the sanitizer's runtime, but accepts the flag only with RUSTC_BOOTSTRAP. An explicit
# target keeps the sanitizer out of build scripts. CFLAGS instruments the Lua interpreter.
#
# The binding measures its stack depth by the address of a local variable. The check for use after
# return would move that variable to the heap, so it is disabled. So is the leak check, because
# KeyHasher::new leaks its seed by design.
sanitizer_test() {
    ASAN_OPTIONS=detect_stack_use_after_return=0:detect_leaks=0 \
        RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=address CFLAGS=-fsanitize=address \
        cargo test --locked --lib --package quorate-store --package quorate-lua \
        --target "$(rustc --print host-tuple)" --target-dir "${CARGO_TARGET_DIR:-target}/asan" "$@"
}

# The simulator comes last, because it locks the directory in which the other suites are built.
prebuild() {
    build_previous
    sanitizer_test --no-run
    simulator test --no-run
    simulator build
}

require() {
    local program
    for program; do
        command -v "$program" >/dev/null && continue
        echo "test.sh: $program not found: install it, or run .ci/install" >&2
        exit 1
    done
}

# Runs the tests in tests/$1 with the packages that the directory pins.
python_tests() {
    [[ -n ${QUORATE_BINARY:-} ]] || binary_test --no-run --test cluster
    tests/install.sh "$1"
    local target
    target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
    QUORATE_BINARY=${QUORATE_BINARY:-$target/debug/quorate} NODE_PATH=$target/$1/node_modules \
        PYTHONDONTWRITEBYTECODE=1 "$target/$1/venv/bin/python" -m pytest -q -n 2 "tests/$1"
}

case ${1:-rust} in
    rust | redis | clients | frameworks | examples | kubernetes | upgrade | simulation | memory) "${1:-rust}" ;;
    prebuild)
        prebuild
        exit
        ;;
    all)
        rust
        # The next suites often wait, so the sanitizer uses their idle time.
        log=$(mktemp)
        trap 'kill "$sanitizer" 2>/dev/null || true; rm -f "$log"' EXIT
        nice -n 19 ./test.sh memory >"$log" 2>&1 &
        sanitizer=$!
        redis
        clients
        frameworks
        examples
        kubernetes
        upgrade
        simulation
        status=0
        wait "$sanitizer" || status=$?
        cat "$log"
        ((status == 0))
        ;;
    *)
        echo "usage: ./test.sh [all|redis|clients|frameworks|examples|kubernetes|upgrade|simulation|memory|prebuild]" >&2
        exit 2
        ;;
esac
step "all tests passed"
