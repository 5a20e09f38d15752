"""Measures the manual's performance page: Quorate beside Redis, Valkey and etcd.

Runs the YCSB and bank workloads, fixed arrival rates and node failures on this machine, and writes
CSV files, charts and results.md. The page also shows leader.csv and commands.csv from the same
directory. The default run takes about ten minutes. All data is in TMPDIR, which must be on a real
disk. docs/performance/overview.md describes the method.
"""

import argparse
import subprocess
from pathlib import Path

from . import programs, results, workloads
from .servers import SYNCED, Fleet
from .suite import names
from .system import REPOSITORY, Failure, describe_machine, output_of
from .workloads import Measurements, Subject

SYSTEMS = {"quorate": "Quorate", "redis": "Redis", "valkey": "Valkey", "etcd": "etcd"}
SET_UPS = {
    "quorate": "three nodes with default settings and one worker thread each; "
               "a write is synced on two",
    "redis": "one server; a write is synced on it (`appendfsync always`)",
    "valkey": "one server; a write is synced on it (`appendfsync always`)",
    "etcd": "three members; a write is synced on two; reads are linearisable",
}
SENTINEL_DOWN_AFTER_MS = 1000  # etcd's default election timeout


def add_subcommand(subparsers):
    parser = subparsers.add_parser("performance", help=__doc__.splitlines()[0], description=__doc__,
                                   formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--output", type=Path, default=REPOSITORY / "docs/performance", metavar="DIR",
        help="default: docs/performance")
    add("--systems", type=names(SYSTEMS), default=list(SYSTEMS), metavar="NAME,...",
        help=f"default: {','.join(SYSTEMS)}")
    add("--binary", metavar="PATH", help="the Quorate binary to measure, instead of running cargo")
    add("--redis", metavar="PATH", help="default: redis-server-8, or else redis-server")
    add("--valkey", metavar="PATH", help="default: valkey-server")
    add("--etcd-driver", type=Path, metavar="PATH",
        help="a build of bench/etcd, instead of running cargo")
    add("--redraw", action="store_true", help="only draw the results in --output again")
    workloads.add_options(add, seconds=1.5)
    parser.set_defaults(run=run)


def run(options, build):
    if not options.redraw:
        measure(options, build)
    results.write(options.output)
    return 0


def _locate(name, options):
    """Returns the program of a system other than Quorate."""
    if name == "etcd":
        return programs.etcd()
    program = programs.locate(getattr(options, name) or programs.find_server(name) or f"{name}-server")
    if program.name != name:
        raise Failure(f"{program.path} is {program}, not {name}: pass another path to --{name}")
    return program


def measure(options, build):
    measurements = Measurements(options)
    peers = {name: _locate(name, options) for name in options.systems if name != "quorate"}
    driver = "etcd" in peers and (options.etcd_driver or programs.etcd_driver()).resolve()
    quorate = build()
    chosen = [peers.get(name, quorate) for name in options.systems]

    def start(fleet, program, will_fail):
        is_etcd = program.name == "etcd"
        server = fleet.start_etcd(program) if is_etcd else fleet.start(program, SYNCED)
        # Clients use the leader, as Sentinel tells them to, unless all would then lose their server.
        nodes = server.nodes if will_fail else server.nodes[:1]
        command = [driver] if is_etcd else [quorate.path, "--role", "bench"]
        command += [f"--target=127.0.0.1:{node.port}" for node in nodes]
        if will_fail and program.name in ("redis", "valkey"):
            fleet.start_sentinels(server, SENTINEL_DOWN_AFTER_MS)
            command.append(f"--standby=127.0.0.1:{server.nodes[1].port}")

        def spawn(arguments):
            return fleet.spawn("generator", [*command, *arguments], stdout=subprocess.PIPE)

        return Subject(SYSTEMS[program.name], spawn, server.nodes[0].process.send_signal)

    with Fleet(quorate) as fleet:
        machine = describe_machine(lambda script: output_of(["sh", "-c", script], 60),
                                   fleet.directory)
        if measurements.has_steady_sections:
            measurements.steady([start(fleet, program, False) for program in chosen])
        for fault, number in measurements.faults:
            for program in chosen:
                fleet.stop_all()
                measurements.failover(start(fleet, program, True), fault, number)
    systems = {SYSTEMS[one.name]: f"{one.version}; {SET_UPS[one.name]}" for one in chosen}
    measurements.save(options.output, systems, "3 nodes, default settings",
                      f"All servers and the load generator share one machine: {machine}.")
