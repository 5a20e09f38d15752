"""Runs typical work on an instrumented binary, to collect the profile for its optimised build.

`packages/build --pgo` calls this. Code that never runs here is compiled to be small instead of fast, so the work
includes every data command, snapshots and a restart. Nothing is measured.
"""

from contextlib import contextmanager
from dataclasses import replace

from ..load import Load, run_generator
from ..resp import Client
from ..servers import SYNCED, Fleet, Topology
from ..suite import Suite
from ..system import Failure
from . import commands

SCRIPT = "EVAL return(redis.call('INCR',KEYS[1])) 1 counter:{1000}"
LOADS = [
    *(Load(mix, clients=clients, pipeline=pipeline)
      for mix in ("set", "get") for clients, pipeline in ((1, 1), (50, 1), (50, 16))),
    Load("set", pipeline=4, value_size=4096, keys=10_000),
    Load("set", all_nodes=True),
    Load("multiput", pipeline=4, all_nodes=True),
    Load(command=SCRIPT, pipeline=4),
    *(Load(workload=name, keys=10_000, extra=("--prefill",)) for name in ("bank", "ycsb-a")),
]
TLS_LOADS = [Load(mix, tls=True, extra=("--tls",)) for mix in ("set", "get")]
CLUSTERS = [
    (SYNCED, LOADS),
    (Topology(partitions=12, workers=2), LOADS),
    (Topology(partitions=3, replicas=1, tls=True), TLS_LOADS),
]

suite = Suite(seconds=0.5)


@contextmanager
def cluster(quorate, topology):
    """Starts a cluster, and stops it normally: a process writes its profile only when it exits."""
    with Fleet(quorate) as fleet:
        server = fleet.start(quorate, topology)
        yield server
        server.admin("snapshot")
        server.nodes[-1].stop()
        server.nodes[-1].restart()
        for node in server.nodes:
            node.process.terminate()
        if any(statuses := [node.process.wait() for node in server.nodes]):
            raise Failure(f"the nodes have exited with the statuses {statuses}")


def run(options, build):
    quorate = build()
    for topology, loads in CLUSTERS:
        with cluster(quorate, topology) as server:
            for load in loads:
                arguments = load.arguments(server, options.seconds, seed=1)
                authority = ["--cacert", server.directory.parent / "certs/ca.crt"] * load.tls
                run_generator([quorate.path, "--role", "bench", "--json", *arguments, *authority])
    rows, _ = commands.parse(commands.REQUESTS.read_text())
    for shape, count in ((commands.SMALL, 1000), (replace(commands.LARGE, elements=5000), 20)):
        with cluster(quorate, SYNCED) as server, Client(server.port) as client:
            driver = commands.Driver(server, client, shape)
            for row in filter(shape.fits, rows):
                driver.reset(row)
                driver.run(row, count)
    return 0
