"""Instructions per operation on each node, counted by callgrind; and memory per key."""

import re
import time
from functools import partial
from pathlib import Path

from .. import callgrind, resp
from ..servers import IN_MEMORY
from ..suite import Section, Suite, Versus, names, positive

suite = Suite(rounds=3, keys=200_000)
suite.option("--pipelines", type=names(["1", "16"]), default="1,16", help="pipeline depths")
suite.option("--windows", type=positive(int), default=callgrind.Effort.windows,
             help="counted windows per round")
suite.option("--dumps", type=Path, metavar="DIR",
             help="save a profile of each of our nodes here, for callgrind_annotate, and "
                  "count its allocations")


def _count(name, bench):
    options, active_nodes = bench.options, callgrind.WORKLOADS[name].active_nodes
    effort, pipelines = callgrind.Effort(options.windows), [int(one) for one in options.pipelines]
    rounds = [[callgrind.count(program, name, pipelines, effort, dumps)
               for program, dumps in zip(bench.programs, [options.dumps, None])]
              for _ in range(options.rounds)]
    for pipeline, node in rounds[0][0]:
        if node == "all" or active_nodes > 1:
            sides = [[counts[pipeline, node] for counts in side] for side in zip(*rounds)]
            bench.report.add(f"P={pipeline} node={node}", "instructions", "per op", *sides)
        if node != "all" and options.dumps:
            profile = (options.dumps / f"{name}-p{pipeline}-node{node}.callgrind").read_text()
            each = callgrind.count_allocations(profile) / callgrind.WORKLOADS[name].window[pipeline]
            bench.report.add(f"P={pipeline} node={node}", "allocations", "per op", [each])


for _name, _workload in callgrind.WORKLOADS.items():
    suite.sections[_name] = Section(_name, _workload.title, Versus.QUORATE, partial(_count, _name))


def _used_memory(client):
    """Returns `used_memory` after it has been constant for 1 s. Nodes update it periodically."""
    samples = []
    while len(samples) < 20 or len(set(samples[-20:])) > 1:
        samples.append(int(re.search(rb"used_memory:(\d+)", client.call("INFO", "memory"))[1]))
        time.sleep(0.05)
    return samples[-1]


@suite.section(Versus.SELF)
def memory(bench):
    """Memory per key of 16 bytes with a value of 16 bytes, for --keys keys."""
    keys, units = bench.options.keys, {"used_memory": "B/key", "resident": "B/key"}
    batches = resp.pipelined([callgrind.insert(n, ()) for n in range(keys)], 100)

    def measure(program):
        server = bench.fleet.start(program, IN_MEMORY)
        with resp.Client(server.port) as client:
            before = _used_memory(client), server.resident()
            client.exchange(batches)
            after = _used_memory(client), server.resident()
        bench.fleet.stop_all()
        return {name: (end - start) / keys for name, start, end in zip(units, before, after)}

    sides = zip(*[map(measure, bench.programs) for _ in range(bench.options.rounds)])
    bench.report.add_rounds(f"{keys:,} keys", units, *sides)
