#!/usr/bin/env bash
# Throughput over time: writes one row per second to bench/results/throughput.csv, and a chart.
#
#   bench/throughput.sh                                  a local cluster of three nodes, 10 s
#   bench/throughput.sh --duration 60s --pipeline 16     any option of `quorate --role bench`
#   bench/throughput.sh --target 10.0.0.7:7001           an already running server
#
# BASE=7000 chooses the local cluster's ports, as in `quorate --role local --port BASE`.
set -euo pipefail
cd "$(dirname "$0")/.."

base=${BASE:-7000}
ready_within=30 # seconds
results=bench/results
quorate=${CARGO_TARGET_DIR:-target}/release/quorate

# Prints the status of GET /health, or nothing if the connection fails. Uses Bash's sockets, so curl
# is not required.
health() {
    local status=
    if { exec 3<>"/dev/tcp/127.0.0.1/$1"; } 2>/dev/null; then
        printf 'GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
        read -r -t 2 _ status _ <&3 || true
        exec 3>&-
    fi
    printf '%s' "$status"
}

server=
stop_server() {
    if [ -n "$server" ]; then
        kill "$server" 2>/dev/null || true
        wait "$server" 2>/dev/null || true
    fi
}
trap stop_server EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

start_server() {
    local node
    # Otherwise the health check would accept that server, and the load would overwrite its keys.
    for node in 1 2 3; do
        if (: <>"/dev/tcp/127.0.0.1/$((base + node))") 2>/dev/null; then
            echo "port $((base + node)) is in use: stop that server, set BASE to another port," \
                "or pass --target to write the benchmark's keys to it" >&2
            exit 1
        fi
    done
    # Each node leads one partition, so most MSETs commit across nodes.
    QUORATE_PARTITIONS=${QUORATE_PARTITIONS:-3} "$quorate" --role local --port "$base" >"$results/server.log" 2>&1 &
    server=$!
    for node in 1 2 3; do
        until [ "$(health $((base + 200 + node)))" = 200 ]; do
            if ! kill -0 "$server" 2>/dev/null; then
                echo "the cluster did not start; $results/server.log ends:" >&2
                tail -n 5 "$results/server.log" >&2
                exit 1
            fi
            if [ "$SECONDS" -ge "$ready_by" ]; then
                echo "node $node is not ready after $ready_within s; see $results/server.log" >&2
                exit 1
            fi
            sleep 0.05 # polling interval
        done
    done
}

mkdir -p "$results"
cargo build --release --locked

declare -A defaults=(
    [--prefill]=--prefill
    [--mix]='--mix=get:45,set:45,multiput:10'
    [--csv]=--csv=$results/throughput.csv
    [--svg]=--svg=$results/throughput.svg
)
local_cluster=yes
for option in "$@"; do
    case ${option%%=*} in
        --target | --host | --port) local_cluster=no ;;
        # The generator rejects an option that is given twice, and anything that replaces a mix.
        --prefill | --mix | --csv | --svg) unset "defaults[${option%%=*}]" ;;
        --command) unset 'defaults[--mix]' 'defaults[--prefill]' ;;
        --workload) unset 'defaults[--mix]' ;;
        -h | --help) exec "$quorate" --role bench --help ;;
    esac
done
arguments=("${defaults[@]}")
if [ $local_cluster = yes ]; then
    ready_by=$((SECONDS + ready_within))
    start_server
    for node in 1 2 3; do
        arguments+=(--target "127.0.0.1:$((base + node))")
    done
fi

"$quorate" --role bench "${arguments[@]}" "$@"
for output in --csv --svg; do
    [ -z "${defaults[$output]:-}" ] || echo "wrote ${defaults[$output]#*=}"
done
