#!/usr/bin/env bash
# Scripts, and the job queues that live on them, in turn with their peers; see bench/README.md.
#
#   bench/scripts.sh                           everything, about three minutes
#   bench/scripts.sh --only memory,bullmq      a part of it, sooner
#   bench/scripts.sh --quorate BINARY          with that binary, and without a build
#   bench/scripts.sh --help                    every option
set -euo pipefail
cd "$(dirname "$0")/.."

case " $* " in
    *" --help "* | *" -h "* | *" --quorate "*) ;;
    *) cargo build --release --locked ;;
esac
exec python3 -B bench/scripts.py --quorate "${CARGO_TARGET_DIR:-target}/release/quorate" "$@"
