"""Suites and sections, and the choice of the two sides of a comparison.

A suite is a subcommand. It consists of sections, which are functions that receive a Bench. Each
ratio divides a figure of our side by the same figure of the other side. By default the other side
is redis-server or a baseline on our own build, such as SET for MSET. With --against, it is that
program under the same load as our side.
"""

import argparse
import enum
import statistics
from dataclasses import dataclass
from functools import partial

from . import load as loads
from .load import Load
from .system import Failure


class Versus(enum.Enum):
    """The default other side of a section, and the programs that --against accepts."""

    REDIS = "redis-server by default; any program"
    SELF = "our own baseline, or none, by default; any program"
    QUORATE = "our own baseline, or none, by default; only Quorate"
    FIXED = "--against does not apply"


@dataclass(frozen=True)
class Section:
    name: str
    title: str
    versus: Versus
    run: object

    def rejects(self, peer):
        """Returns the reason why the section cannot run against `peer`, or None."""
        if peer and self.versus is Versus.FIXED:
            return f"section {self.name} does not support --against or --calibrate"
        if peer and self.versus is Versus.QUORATE and not peer.is_quorate:
            return (f"section {self.name} has no equivalent in {peer}: "
                    "it can run only against another build of Quorate")
        return None


class Suite:
    """A subcommand. `defaults` selects its options from cli.SHARED_OPTIONS."""

    def __init__(self, **defaults):
        self.defaults = defaults
        self.options = []
        self.sections = {}

    def option(self, *flags, **settings):
        """Adds an option that only this suite has. The arguments are those of argparse."""
        self.options.append((flags, settings))

    def section(self, versus):
        """Registers a function as a section. The first line of its docstring is the title."""
        def register(function):
            name = function.__name__.replace("_", "-")
            self.sections[name] = Section(name, function.__doc__.splitlines()[0], versus, function)
            return function
        return register


def positive(kind):
    """Returns an argparse type for a number above zero."""
    def positive_number(text):
        if kind(text) <= 0:
            raise ValueError
        return kind(text)
    return positive_number


def numbers(text):
    """An argparse type for comma-separated positive integers."""
    return [positive(int)(part) for part in text.split(",")]


def names(known):
    """Returns an argparse type for a comma-separated subset of `known`."""
    def parse(text):
        for name in text.lower().split(","):
            if name not in known:
                raise argparse.ArgumentTypeError(f"unknown name {name!r}: use {', '.join(known)}")
        return text.lower().split(",")
    return parse


@dataclass
class Bench:
    """The context of one section."""

    options: argparse.Namespace
    report: object
    fleet: object
    ours: object  # Program
    peer: object  # Program, or None if the section uses its own baseline
    generator: object  # Program

    @property
    def programs(self):
        return [self.ours, self.peer] if self.peer else [self.ours]

    def start(self, topology):
        """Starts our server, and the peer's if there is a peer. Returns a list."""
        return [self.fleet.start(program, topology) for program in self.programs]

    def pair(self, topology, baseline=None):
        """Starts and returns both sides.

        Without a peer, the other side is our build with the `baseline` topology, or else the same
        server as our side.
        """
        servers = self.start(topology)
        if not self.peer:
            servers.append(self.fleet.start(self.ours, baseline) if baseline else servers[0])
        return servers

    def generate(self, server, load, seed=1, allow_errors=False):
        """Runs the load generator once and returns its summary."""
        arguments = load.arguments(server, getattr(self.options, "seconds", None), seed)
        command = [self.generator.path, "--role", "bench", "--json", *arguments]
        return loads.run_generator(command, allow_errors)

    def fill(self, servers, keys, value_size=64):
        """Writes the generator's first `keys` keys to each distinct server."""
        for server in {id(server): server for server in servers}.values():
            self.generate(server, Load("get", pipeline=64, keys=keys, value_size=value_size,
                                       requests=1, extra=("--prefill",)))

    def repeat(self, server, command, times):
        """Sends a generator command pattern `times` times, in order, on one connection."""
        self.generate(server, Load(command=command, clients=1, pipeline=200, requests=times))

    def side(self, server, load):
        """Returns a function that measures one run of `load`, given a seed."""
        if not getattr(self.options, "redis_benchmark", False):
            return lambda seed: loads.measure(server, partial(self.generate, server, load, seed))
        if load.command or load.mix not in ("get", "set") or load.key_size != 16 or server.wait:
            raise Failure("redis-benchmark can send only plain GET and SET loads: "
                          "omit --redis-benchmark, or choose other sections with --only")
        requests = 20_000

        def run(_seed):
            # redis-benchmark has no duration option, so each run sets the length of the next.
            nonlocal requests
            result = loads.measure(server, partial(loads.redis_benchmark, server, load, requests))
            requests = max(20_000, int(result["throughput"] * self.options.seconds))
            return result

        return run

    def interleave(self, *sides):
        return loads.interleave(self.options.rounds, *sides)

    def compare(self, case, servers, load, baseline=None, goals=None):
        """Runs `load` on the servers in turn and reports the ratios.

        Without a peer, the second server receives the `baseline` load if there is one.
        """
        both = load, baseline if baseline and not self.peer else load
        self.add_runs(case, *self.interleave(*map(self.side, servers, both)), goals=goals)

    def compare_actions(self, case, servers, actions, goals=None):
        """Like `compare`, for one function per server that returns its number of operations."""
        sides = [lambda _seed, side=side: loads.measure(*side) for side in zip(servers, actions)]
        self.add_runs(case, *self.interleave(*sides), goals=goals)

    def add_each(self, case, units, measure, goals=None):
        """Reports one call of `measure(program)` for each side. It returns figures by metric."""
        sides = []
        for program in self.programs:
            sides.append([measure(program)])
            self.fleet.stop_all()
        self.report.add_rounds(case, units, *sides, goals=goals)

    def add_runs(self, case, *sides, goals=None):
        """Reports the results of `load.measure`, from one or two sides."""
        self.report.add_rounds(case, loads.UNITS, *sides, goals=goals)
        busy = max(statistics.median(run["generator CPU"] for run in side) for side in sides)
        if busy > 0.9:
            self.report.note(f"the generator used {busy:.0%} of a core and limits the throughput; "
                             "compare server CPU instead")
