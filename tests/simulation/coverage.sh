#!/usr/bin/env bash
# Prints the line coverage of src/actors under the simulator. The arguments go to `simulate search`.
# Needs `rustup component add llvm-tools`.
set -euo pipefail

# Cargo also calls this script as its compiler wrapper. Only the root package is instrumented.
if [[ ${RUSTC_WORKSPACE_WRAPPER:-} && ${1:-} == *rustc ]]; then
    [[ ${CARGO_PKG_NAME:-} == quorate && $* != *build_script* ]] && exec "$@" -C instrument-coverage
    exec "$@"
fi

script=$(realpath "$0")
cd "$(dirname "$script")/../.."
tools=$(rustc --print target-libdir)/../bin
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

RUSTC_WORKSPACE_WRAPPER=$script cargo build --locked --profile simulation --features simulation --example simulate
cp "${CARGO_TARGET_DIR:-target}/simulation/examples/simulate" "$work"
LLVM_PROFILE_FILE=$work/%4m.profraw "$work/simulate" search --keep-going "$@" || status=$?
"$tools/llvm-profdata" merge --sparse "$work"/*.profraw --output "$work/merged"
"$tools/llvm-cov" report "$work/simulate" --instr-profile "$work/merged" --sources src/actors |
    awk 'NF > 9 && $8 ~ /^[0-9]+$/ { printf "%-32s %6d lines %6d missed %8s\n", $1, $8, $9, $10 }'
exit "${status:-0}"
