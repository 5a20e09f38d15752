"""How evenly a node spreads its work over its threads, and what more workers cost.

A machine with few cores cannot show scaling directly. The ceiling is a node's CPU time divided by
the CPU time of its busiest thread: the number of cores that the node could use before that thread
is saturated.
"""

from dataclasses import replace

from ..load import Load
from ..report import at_least, at_most
from ..servers import SYNCED
from ..suite import Suite, Versus, numbers, positive

CEILING_GOALS = {8: 7, 16: 12}  # by number of workers
CPU_GOALS = {8: 1.5}

suite = Suite(rounds=3, seconds=1.5, keys=100_000, clients=192)
suite.option("--workers", type=numbers, default=[8, 16], help="worker threads per node")
suite.option("--partitions", type=positive(int), default=48,
             help="number of partitions; each worker should lead at least one")


def _topology(bench, workers):
    return replace(SYNCED, workers=workers, partitions=bench.options.partitions)


def _loads(bench):
    base = Load(clients=bench.options.clients, pipeline=16, keys=bench.options.keys, all_nodes=True)
    return {"GET": replace(base, mix="get"), "SET": base,
            "MSET": replace(base, mix="multiput", multi=2)}


def usable_cores(before, after):
    """Returns the ceiling of a process, given the CPU time of its threads at two moments."""
    used = [time - before.get(thread, 0) for thread, time in after.items()]
    return sum(used) / max(used)


@suite.section(Versus.QUORATE)
def ceiling(bench):
    """The lowest ceiling among three synced replicas, with clients on all of them."""
    def side(server, load):
        def run(seed):
            before = [node.thread_cpu() for node in server.nodes]
            bench.generate(server, load, seed)
            return min(map(usable_cores, before, [node.thread_cpu() for node in server.nodes]))
        return run

    for workers in bench.options.workers:
        servers = bench.start(_topology(bench, workers))
        bench.fill(servers, bench.options.keys)
        for name, load in _loads(bench).items():
            sides = bench.interleave(*[side(server, load) for server in servers])
            bench.report.add(f"{name}, {workers} workers", "ceiling", "cores", *sides,
                             goal=at_least(CEILING_GOALS.get(workers)))
        bench.fleet.stop_all()


@suite.section(Versus.QUORATE)
def cost(bench):
    """Three synced replicas with several workers each; baseline: one worker."""
    for workers in bench.options.workers:
        servers = bench.pair(_topology(bench, workers), _topology(bench, 1))
        bench.fill(servers, bench.options.keys)
        for name, load in _loads(bench).items():
            bench.compare(f"{name}, {workers} workers", servers, load,
                          goals={"server CPU": at_most(CPU_GOALS.get(workers))})
        bench.fleet.stop_all()
