"""Write amplification: bytes that a node writes to disk per byte that clients write."""

from dataclasses import replace

from ..load import Load
from ..report import at_most
from ..servers import Topology
from ..suite import Suite, Versus, positive
from ..system import Failure

FULL_MIB = 2048
STEPS = 4  # per pass; disk space is sampled after each step
UNITS = {"amplification": "on the worst node", "log alone": "on the worst node",
         "peak disk space": "tables per node"}

suite = Suite(clients=50, value_size=1024)
suite.option("--mib", type=positive(int), default=FULL_MIB, help="size of the table, at least 32")
suite.option("--passes", type=positive(int), default=3, help="overwrites of the table")
suite.option("--pipeline", type=positive(int), default=16, help="pipeline depth")


def _bytes_written(server):
    """Returns each node's bytes written, by metric."""
    counters = {"amplification": [node.proc_field("io", "write_bytes") for node in server.nodes]}
    if server.program.is_quorate:
        counters["log alone"] = [node.status()["metrics"]["log_bytes"] for node in server.nodes]
    return counters


@suite.section(Versus.SELF)
def overwrite(bench):
    """Random overwrites of a table with three synced replicas."""
    options = bench.options
    if options.mib < 32:
        raise Failure(f"--mib {options.mib} is too small: use at least 32")
    item, table = Load.key_size + options.value_size, options.mib << 20
    load = Load(clients=options.clients, pipeline=options.pipeline, keys=table // item,
                value_size=options.value_size)
    # A smaller table gets the default log settings in proportion.
    scaled = (f"replication: {{ segment: {table // 32}, snapshot_after: {table // 8}, "
              f"retain: {table // 128} }}")

    def measure(program):
        server = bench.fleet.start(program, Topology(extra=scaled if options.mib < FULL_MIB else ""))

        def write(seed, **settings):
            summary = bench.generate(server, replace(load, **settings), seed, allow_errors=True)
            if summary["failed"]:
                bench.report.note(f"ignored {summary['failed']} errors: {summary['first_error']}")
            return (summary["ops"] - summary["failed"]) * item

        write(1, requests=load.keys, extra=("--prefill",))
        before, acknowledged, peak = _bytes_written(server), 0, 0
        for step in range(options.passes * STEPS):
            acknowledged += write(100 + step, requests=load.keys // STEPS)
            peak = max(peak, sum(server.data_files().values()) / len(server.nodes))
        result = {metric: max(end - start for start, end in zip(before[metric], after)) / acknowledged
                  for metric, after in _bytes_written(server).items()}
        if result["amplification"] < 1:
            raise Failure("the kernel counted no disk writes: set TMPDIR to a directory on a disk")
        return result | {"peak disk space": peak / table}

    bench.add_each(f"{options.mib} MiB {load}", UNITS, measure, {"amplification": at_most(4)})
