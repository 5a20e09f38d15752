#!/usr/bin/env bash
# What rules of users and TLS cost; see bench/README.md.
#
#   bench/security.sh                           everything, about a minute
#   bench/security.sh --only rules,tls          a part of it, sooner
#   bench/security.sh --quorate BINARY          with that binary, and without a build
#   bench/security.sh --help                    every option
set -euo pipefail
cd "$(dirname "$0")/.."

case " $* " in
    *" --help "* | *" -h "* | *" --quorate "*) ;;
    *) cargo build --release --locked ;;
esac
exec python3 -B bench/security.py --quorate "${CARGO_TARGET_DIR:-target}/release/quorate" "$@"
