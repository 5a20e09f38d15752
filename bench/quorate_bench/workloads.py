"""Runs the standard workloads on one or more systems, with and without a node failure.

`bench/run performance` and `bench/run hosts` differ only in how they start servers and generators.
"""

import csv
import json
import signal
from dataclasses import dataclass

from .suite import names, numbers, positive
from .system import Failure

WORKLOADS = {
    "ycsb-a": "YCSB A: 50% read, 50% update",
    "ycsb-b": "YCSB B: 95% read, 5% update",
    "ycsb-c": "YCSB C: 100% read",
    "ycsb-d": "YCSB D: 95% read latest, 5% insert",
    "ycsb-f": "YCSB F: 50% read, 50% read-modify-write",
    "bank": "Bank: transfers between two accounts",
}
FAULTS = {"killed": signal.SIGKILL, "silent": signal.SIGSTOP}
SECTIONS = ["throughput", "latency", "failover"]

RATE_WORKLOAD = "ycsb-a"  # of the sections latency and failover
SMALL_KEYS = 10_000  # at most this many bank accounts, and records in the section failover
FAULT_AFTER = 3  # seconds
FAILOVER_TIMEOUT_MS = 1000  # after which a client leaves a server that does not reply

LABELS = ["section", "case", "system", "round"]
FIGURES = ["ok", "errors", "unknown", "unsent", "disconnects", "p50_us", "p99_us", "max_us"]
RUN_COLUMNS = [*LABELS, "seconds", *FIGURES, "misses", "conflicts", "invariant_holds"]
SECOND_COLUMNS = [*LABELS, "time", *FIGURES]


def add_options(add, seconds):
    """Adds the options that define the measurements."""
    add("--only", type=names(SECTIONS), default=SECTIONS, metavar="SECTION,...",
        help=f"default: {','.join(SECTIONS)}")
    add("--workloads", type=names(WORKLOADS), default=list(WORKLOADS), metavar="NAME,...",
        help=f"the workloads of section throughput (default: {','.join(WORKLOADS)})")
    for flag, kind, default, text in [
        ("--rounds", positive(int), 3, "measured rounds"),
        ("--seconds", positive(float), seconds, "duration of each run without a failure"),
        ("--clients", positive(int), 50, "connections"),
        ("--keys", positive(int), 100_000, "YCSB records of 1,000 bytes"),
        ("--rates", numbers, "1000,4000,16000", "operations per second in section latency"),
        ("--failover-rate", positive(int), 1000, "operations per second in section failover"),
        ("--failover-seconds", positive(int), 10,
         f"duration of a run with a failure after {FAULT_AFTER} s"),
        ("--limit", positive(int), 3600, "abort after this many seconds, not counting builds"),
    ]:
        add(flag, type=kind, default=default, metavar="N", help=f"{text} (default: {default})")


@dataclass
class Subject:
    """A running system, and the means to load it."""

    name: str
    # Starts a generator with the given arguments and a pipe as its output. Returns a servers.Node.
    spawn: object
    # Sends a signal to the node that fails in the section failover.
    signal_node: object = None
    threads: int = 1  # of the generator
    inserted: int = 0  # records that YCSB D has added


class Measurements:
    """The rows of runs.csv and seconds.csv, and the runs that produce them."""

    def __init__(self, options):
        self.options = options
        self.runs = []
        self.seconds = []
        if "failover" in options.only and options.failover_seconds <= FAULT_AFTER:
            raise Failure(f"--failover-seconds must exceed {FAULT_AFTER}, the time of the failure")

    @property
    def has_steady_sections(self):
        return self.options.only != ["failover"]

    @property
    def faults(self):
        """The fault and the round of each run with a failure."""
        rounds = range(1, self.options.rounds + 1) if "failover" in self.options.only else []
        return [(fault, number) for fault in FAULTS for number in rounds]

    def steady(self, subjects):
        """Runs the sections without a failure. The subjects take turns in every round."""
        options, cases = self.options, []
        if "throughput" in options.only:
            cases += [("throughput", workload, workload, []) for workload in options.workloads]
        if "latency" in options.only:
            cases += [("latency", rate, RATE_WORKLOAD, [f"--rate={rate}"]) for rate in options.rates]
        for subject in subjects:
            for workload in ("ycsb-c", "bank"):
                self._generate(subject, workload, options.keys, 0.001, "--prefill")
        for section, case, workload, arguments in cases:
            for seed in range(options.rounds + 1):
                seconds = options.seconds if seed else options.seconds / 5  # round 0 warms up
                for subject in subjects:
                    run = self._generate(subject, workload, options.keys, seconds,
                                         f"--seed={seed}", *arguments)
                    if seed:
                        self._add((section, case, subject.name, seed), *run)

    def failover(self, subject, fault, number):
        """Runs a fixed rate on a new system, one of whose nodes fails after FAULT_AFTER seconds."""
        options, keys = self.options, min(self.options.keys, SMALL_KEYS)

        def inject(second):
            if second == FAULT_AFTER:
                subject.signal_node(FAULTS[fault])

        self._generate(subject, RATE_WORKLOAD, keys, 0.3, "--prefill")
        run = self._generate(subject, RATE_WORKLOAD, keys, options.failover_seconds,
                             f"--rate={options.failover_rate}",
                             f"--timeout={FAILOVER_TIMEOUT_MS}ms", on_second=inject)
        if not run[0]["disconnects"]:
            raise Failure(f"{subject.name} lost no client, so its node did not fail")
        self._add(("failover", fault, subject.name, number), *run)

    def _generate(self, subject, workload, keys, seconds, *arguments, on_second=lambda _: None):
        """Runs a generator to its end. Returns its summary and its CSV rows."""
        if workload == "bank":
            keys = min(keys, SMALL_KEYS)
        if workload == "ycsb-d":
            # Continue after the earlier rounds' inserts. Several threads leave gaps among them.
            keys += subject.inserted
            arguments += ("--prefill",) * (subject.threads > 1)
        generator = subject.spawn([
            "--json", "--csv=-", f"--workload={workload}", f"--keys={keys}",
            f"--clients={self.options.clients}", f"--duration={round(seconds * 1000)}ms", *arguments])
        lines = []
        with generator.process.stdout as output:
            for line in output:
                lines.append(line)
                if line[0].isdigit():
                    on_second(int(line.partition(",")[0]))
        if generator.process.wait() != 0:
            raise Failure(f"{workload} failed on {subject.name}:\n{generator.log_tail()}")
        summary = json.loads(lines.pop())
        subject.inserted += summary["insert"]
        return summary, list(csv.DictReader(lines))

    def _add(self, labels, summary, seconds):
        labels = dict(zip(LABELS, labels))
        self.runs.append(summary | labels)
        self.seconds += [second | labels for second in seconds]
        failed = summary["errors"] + summary["unknown"]
        print(f"{labels['section']:<11}{labels['case']:<8}{labels['system']:<8}"
              f"{summary['ok'] / summary['seconds']:>9,.0f} op/s, p99 {summary['p99_us']:>9,} us"
              + (f", {failed} failed: {summary['first_error']}" if failed else ""), flush=True)

    def save(self, directory, systems, configuration, machines):
        """Writes the CSV files, and conditions.json with the descriptions of the set-up.

        `configuration` describes Quorate's in a few words, for the titles of the charts.
        """
        directory.mkdir(parents=True, exist_ok=True)
        for name, columns, rows in [("runs.csv", RUN_COLUMNS, self.runs),
                                    ("seconds.csv", SECOND_COLUMNS, self.seconds)]:
            with open(directory / name, "w", newline="") as file:
                writer = csv.DictWriter(file, columns, extrasaction="ignore", lineterminator="\n")
                writer.writeheader()
                writer.writerows(rows)
        settings = ["rounds", "seconds", "clients", "keys", "failover_rate", "failover_seconds"]
        conditions = {"systems": systems, "configuration": configuration, "machines": machines,
                      **{name: getattr(self.options, name) for name in settings}}
        (directory / "conditions.json").write_text(json.dumps(conditions, indent=2) + "\n")
