"""Measures Quorate, alone or against Redis, Valkey or another build of Quorate."""

import argparse
import importlib
import resource
import signal
import sys
from pathlib import Path

from . import hosts, performance, programs
from .report import Report
from .servers import Fleet
from .suite import Bench, Versus, names, numbers, positive
from .system import REPOSITORY, Failure

SUBCOMMANDS = ["strings", "types", "pubsub", "scripts", "programs", "commands", "modules", "search",
               "security", "durable", "leader", "eventual", "cache", "cores", "amplification", "archive", "migrate",
               "resize", "splits", "proxy", "keys", "chat", "instructions", "budgets"]
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGALRM)

# A suite has the options for which it declares a default.
SHARED_OPTIONS = {
    "rounds": (positive(int), "measured rounds"),
    "seconds": (positive(float), "approximate duration of each run"),
    "pipelines": (numbers, "pipeline depths"),
    "clients": (positive(int), "connections"),
    "keys": (positive(int), "number of keys"),
    "value_size": (positive(int), "bytes per value"),
}


class Interrupted(BaseException):
    """A signal or the time limit. Unwinding the stack stops all servers."""


def build_parser():
    parser = argparse.ArgumentParser(prog="bench/run", description=__doc__)
    subparsers = parser.add_subparsers(dest="subcommand", required=True, metavar="SUBCOMMAND")
    for name in SUBCOMMANDS:
        module = importlib.import_module(f".suites.{name}", __package__)
        suite = module.suite
        sections = "".join(f"\n  {one.name:<15} {one.title}" for one in suite.sections.values())
        subparser = subparsers.add_parser(
            name, help=module.__doc__.splitlines()[0], description=module.__doc__,
            epilog=sections and f"sections:{sections}",
            formatter_class=argparse.RawDescriptionHelpFormatter)
        subparser.set_defaults(suite=suite, run=getattr(module, "run", run_sections))
        add_options(subparser.add_argument, name, suite)
    for module in (performance, hosts):
        module.add_subcommand(subparsers)
    return parser


def add_options(add, name, suite):
    add("--binary", metavar="PATH", help="the Quorate binary to measure, instead of running cargo")
    if suite.sections:
        add("--only", type=names(suite.sections), metavar="SECTION,...", help="default: all")
        add("--against", metavar="PATH", help="the peer: quorate, redis-server or valkey-server")
        add("--calibrate", action="store_true", help="run the peer on both sides to show the noise")
        add("--generator", metavar="PATH", help="the Quorate binary that generates the load")
        add("--csv", type=Path, default=REPOSITORY / f"bench/results/{name}.csv", metavar="FILE",
            help=f"default: bench/results/{name}.csv")
    for option, default in suite.defaults.items():
        kind, text = SHARED_OPTIONS[option]
        add(f"--{option.replace('_', '-')}", type=kind, default=default, metavar="N",
            help=f"{text} (default: {default})")
    for flags, settings in suite.options:
        if "default" in settings:
            settings = {**settings, "help": f"{settings['help']} (default: %(default)s)"}
        add(*flags, **settings)
    add("--limit", type=positive(int), default=3600, metavar="SECONDS",
        help="abort after this time, not counting the build (default: 3600)")


def select_sections(suite, only, peer):
    """Returns the sections to run, and the reasons for skipping others.

    A section that does not support the peer is an error if the user named it, or if no other
    section remains.
    """
    chosen = [suite.sections[name] for name in only or suite.sections]
    reasons = [reason for section in chosen if (reason := section.rejects(peer))]
    if reasons and (only or len(reasons) == len(chosen)):
        raise Failure("\n".join(reasons))
    return [section for section in chosen if not section.rejects(peer)], reasons


def run_sections(options, build):
    """Runs a suite and returns the exit status. A failed section does not stop the others."""
    against = None
    if options.against or options.calibrate:
        against = programs.locate(options.against) if options.against else programs.redis()
    sections, skipped = select_sections(options.suite, options.only, against)
    for reason in skipped:
        print(f"skipped: {reason}")
    # `keys --target` measures a running server and needs no binary.
    target = getattr(options, "target", None)
    quorate = build(target and programs.Program(None, "server at", target))
    generator = programs.quorate(options.generator) if options.generator else quorate
    ours = against if options.calibrate else quorate
    settings = " ".join(f"{name}={getattr(options, name)}" for name in options.suite.defaults
                        if name != "pipelines")  # each case names its own depth
    report, status = Report(options.csv, settings), 0
    for section in sections:
        try:
            peer = against
            if section.versus is Versus.REDIS:
                peer = against or programs.redis()
            # Goals are defined for a section's default comparison only.
            is_default = not peer or (section.versus is Versus.REDIS and not peer.is_quorate)
            report.begin(section.name, section.title, ours, peer, is_default and ours.is_quorate)
            with Fleet(quorate) as fleet:
                section.run(Bench(options, report, fleet, ours, peer, generator))
        except (Failure, OSError) as failure:
            print(f"error in section {section.name}: {failure}", file=sys.stderr)
            status = 1
    report.finish()
    return status


def main():
    options = build_parser().parse_args()

    def interrupt(number, _frame):
        for other in SIGNALS:
            signal.signal(other, signal.SIG_IGN)  # a second signal must not abort the cleanup
        raise Interrupted(f"exceeded --limit of {options.limit} s" if number == signal.SIGALRM
                          else f"received {signal.Signals(number).name}")

    def build(substitute=None):
        quorate = substitute or programs.quorate(options.binary)
        signal.alarm(options.limit)
        return quorate

    for number in SIGNALS:
        signal.signal(number, interrupt)
    # Some sections open 10,000 connections.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 65536), hard_limit))
    try:
        return options.run(options, build)
    except (Failure, Interrupted, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
