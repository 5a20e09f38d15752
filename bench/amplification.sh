#!/usr/bin/env bash
# Bytes that a node writes for each byte that clients write; see bench/README.md.
#
#   bench/amplification.sh                     a table of 2 GiB on three nodes
#   bench/amplification.sh --mib 64            scaled down
#   bench/amplification.sh --help              every option
set -euo pipefail
cd "$(dirname "$0")/.."

case " $* " in
    *" --help "* | *" -h "* | *" --quorate "*) ;;
    *) cargo build --release --locked ;;
esac
exec python3 bench/amplification.py --quorate "${CARGO_TARGET_DIR:-target}/release/quorate" "$@"
