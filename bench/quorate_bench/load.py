"""Runs load generators and measures what a load costs the server."""

import csv
import json
import resource
import time
from dataclasses import dataclass

from .system import Failure, output_of

# The metrics of one run, with their units.
UNITS = {"throughput": "op/s", "p50": "us", "p99": "us", "server CPU": "ns/op"}


@dataclass(frozen=True)
class Load:
    """The options of one run of `quorate --role bench`."""

    mix: str = "set"
    command: str = None  # replaces the mix
    workload: str = None  # a standard workload, which replaces the mix and the pipeline
    clients: int = 50
    pipeline: int = 1
    keys: int = None
    key_size: int = 16
    value_size: int = 64
    multi: int = None  # keys per MSET
    requests: int = None  # replaces the duration
    all_nodes: bool = False  # spreads the clients over the nodes
    tls: bool = False
    extra: tuple = ()

    def __str__(self):
        return f"c={self.clients} P={self.pipeline}"

    def arguments(self, server, seconds, seed):
        """Returns the generator's command-line arguments."""
        options = {"pipeline": self.pipeline, "clients": self.clients, "keys": self.keys,
                   "key-size": self.key_size, "value-size": self.value_size, "multi": self.multi,
                   "seed": seed, "wait": server.wait or None}
        if self.workload:
            options |= {"workload": self.workload, "pipeline": None, "value-size": None}
        else:
            options |= {"command": self.command} if self.command else {"mix": self.mix}
        options |= ({"requests": self.requests} if self.requests
                    else {"duration": f"{round(seconds * 1000)}ms"})
        ports = [server.nodes[0].ports["tls_client" if self.tls else "client"]]
        if self.all_nodes:
            ports = [server.node_port(index) for index in range(len(server.nodes))]
        arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
        return [*arguments, *(f"--target=127.0.0.1:{port}" for port in ports), *self.extra]


def interleave(rounds, *sides):
    """Calls the sides in turn, A B A B, and returns the list of results of each side.

    All sides of a round receive the same seed. An extra first round warms up and is discarded.
    """
    results = [[side(seed) for side in sides] for seed in range(rounds + 1)]
    return [list(side) for side in zip(*results[1:])]


def run_generator(command, allow_errors=False):
    """Runs a generator that prints a JSON summary, and returns the summary."""
    summary = json.loads(output_of(command))
    summary["failed"] = summary["errors"] + summary["unknown"]
    if summary["failed"] and not allow_errors:
        raise Failure(f"{summary['failed']} requests failed, the first with "
                      f"{summary['first_error']}: {' '.join(map(str, command))[:300]}")
    return summary


def measure(server, action):
    """Calls `action` and returns the metrics of UNITS, and the generator's share of one core.

    `action` returns a generator's summary, or only the number of operations it performed.
    """
    def children_cpu():
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    generator_cpu, server_cpu, start = children_cpu(), server.cpu(), time.monotonic()
    summary = action()
    elapsed, server_cpu_after = time.monotonic() - start, server.cpu()
    if isinstance(summary, int):
        summary = {"ops": summary, "ops_per_second": summary / elapsed}
    if not summary["ops"]:
        raise Failure("no operation completed in a run: increase --seconds")
    run = {"throughput": summary["ops_per_second"],
           "generator CPU": (children_cpu() - generator_cpu) / elapsed}
    if server_cpu is not None:
        run["server CPU"] = (server_cpu_after - server_cpu) / summary["ops"]
    return run | {name: summary[f"{name}_us"] for name in ("p50", "p99") if f"{name}_us" in summary}


def redis_benchmark(server, load, requests):
    """Runs a GET or SET load with redis-benchmark, and returns a summary like our generator's."""
    output = output_of(["redis-benchmark", "-p", server.port, "-t", load.mix, "-n", requests,
                        "-r", load.keys, "-c", load.clients, "-P", load.pipeline,
                        "-d", load.value_size, "--csv"])
    row = next(csv.DictReader(output.splitlines()))
    return {"ops": requests, "ops_per_second": float(row["rps"]),
            **{f"{name}_us": float(row[f"{name}_latency_ms"]) * 1000 for name in ("p50", "p99")}}
