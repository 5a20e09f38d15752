"""The gain of each optional commit path: the same build with it, over without it.

The product has no switches for them. This suite adds the switches to a copy of the sources, and builds
that copy in target/optimisations. --binary can name the result of an earlier build.
"""

import shutil
from dataclasses import replace

from .. import programs
from ..load import Load
from ..resp import call
from ..servers import SPREAD
from ..suite import Suite, Versus
from ..system import REPOSITORY, Failure, output_of

VARIABLE = "WITHOUT_OPTIMISATION"
# For each switch, a file, some text in it, and its replacement. OFF is true if VARIABLE names the switch.
EDITS = [
    ("one-entry", "crates/txn/src/protocol.rs", "self.voters == 1 &&", "!OFF && {}"),
    ("one-entry", "crates/partition/src/replica/prepares.rs", "head.voters == 1 &&", "!OFF && {}"),
    ("one-entry", "crates/txn/src/coordinator/voting.rs", "let is_known =", "{} !OFF &&"),
    ("read", "crates/commands/src/plan.rs", "Access::Read => Mode::Read,", "Access::Read if OFF => Mode::Write, {}"),
    ("votes", "crates/txn/src/coordinator/routes.rs", "_ if txn.may_abort", "{} || OFF"),
    ("direct-votes", "crates/txn/src/coordinator.rs", "let is_direct =", "{} !OFF &&"),
    ("group-commit", "crates/txn/src/coordinator/group_commit.rs", "|| self.group_commit.is_stalled", "|| OFF {}"),
    ("follower-reads", "crates/partition/src/commit/follower_reads.rs", "let may_refer =", "{} !OFF &&"),
    ("script-batching", "crates/scripting/src/batching.rs", "find_map(|key| self.owners.get(key))", "{}.filter(|_| !OFF)"),
]
MOVE_JOB = "redis.call('INCR', KEYS[1]) return redis.call('LMOVE', KEYS[2], KEYS[2], 'LEFT', 'RIGHT')"


def switched_sources():
    """Returns the text of each edited file."""
    texts = {}
    for switch, path, old, new in EDITS:
        text = texts.get(path) or (REPOSITORY / path).read_text()
        if text.count(old) != 1:
            raise Failure(f"{path} must contain {old!r} exactly once: update EDITS")
        off = ("({ static OFF: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| "
               f'std::env::var("{VARIABLE}").is_ok_and(|name| name == "{switch}")); *OFF }})')
        texts[path] = text.replace(old, new.format(old).replace("OFF", off))
    return texts


def build():
    """Builds the copy with the switches, and returns its binary."""
    copy, texts = programs.TARGET / "optimisations", switched_sources()
    for path in output_of(["git", "-C", REPOSITORY, "ls-files"]).splitlines():
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(REPOSITORY / path, copy / path)
        if path in texts:
            (copy / path).write_text(texts[path])
    programs.cargo_build("--manifest-path", copy / "Cargo.toml", "--target-dir", copy / "target")
    return copy / "target/release/quorate"


suite = Suite(rounds=5, seconds=1.0)
suite.build = build


def _compare(bench, switch, cases, prepare=None, extra=""):
    """Runs each case, a (label, command, clients) triple, with and without 1 ms between the nodes."""
    with open(bench.ours.path, "rb") as binary:
        if VARIABLE.encode() not in binary.read():
            raise Failure(f"{bench.ours.path} has no switches: omit --binary")
    for delay_us in (0, 1000):
        topology = replace(SPREAD, round_trip_us=delay_us, extra=extra)
        servers = [bench.fleet.start(bench.ours, topology, ["env", f"{VARIABLE}={name}"]) for name in ("", switch)]
        sha = [prepare(server) if prepare else "" for server in servers][0]
        for label, command, clients in cases:
            load = Load(command=command.replace("DIGEST", sha), clients=clients, all_nodes=True)
            bench.compare(f"{label} c={clients} +{delay_us // 1000}ms", servers, load)
        bench.fleet.stop_all()


def _uniform_and_hot(command):
    """Returns the cases of a command whose keys end in #: a random number, or always the same."""
    return [("uniform", command.replace("#", "{100000}"), 1), ("hot", command.replace("#", ""), 12)]


def _queue(bench, jobs):
    """Returns a function that fills the list `a`, which node 3 leads, and loads MOVE_JOB."""
    def prepare(server):
        bench.repeat(server, "RPUSH a job:{}", jobs)
        return call(server.port, "SCRIPT", "LOAD", MOVE_JOB).decode()
    return prepare


@suite.section(Versus.FIXED)
def one_entry(bench):
    """A MULTI in one partition; baseline: a prepare, a vote and a commit marker."""
    _compare(bench, "one-entry", _uniform_and_hot("MULTI ; INCR a# ; EXEC"))


@suite.section(Versus.FIXED)
def read(bench):
    """An MGET of two partitions; baseline: a logged transaction."""
    _compare(bench, "read", _uniform_and_hot("MGET a# b#"))


@suite.section(Versus.FIXED)
def votes(bench):
    """An MSET of two partitions; baseline: two-phase commit with a logged decision."""
    _compare(bench, "votes", _uniform_and_hot("MSET a# 1 b# 1"))


@suite.section(Versus.FIXED)
def non_voters(bench):
    """A MULTI over a replicated table and one in memory; baseline: a logged decision."""
    _compare(bench, "votes", _uniform_and_hot("MULTI ; SELECT 1 ; INCR a# ; SELECT 0 ; INCR b# ; EXEC"),
             extra="tables: [{ index: 1, name: cache, replicas: 1, durability: none }]")


@suite.section(Versus.FIXED)
def direct_votes(bench):
    """A transfer between two partitions; baseline: votes through the Coordinator."""
    _compare(bench, "direct-votes", _uniform_and_hot("MULTI ; DECR a# ; INCR b# ; EXEC"))


@suite.section(Versus.FIXED)
def group_commit(bench):
    """Pipelines of 64 MSETs; baseline: one transaction for each."""
    _compare(bench, "group-commit", [("P=64", " ; ".join(["MSET a{1000000} 1 b{1000000} 1"] * 64), 6)])


@suite.section(Versus.FIXED)
def follower_reads(bench):
    """A script on two partitions and a list of 100,000 jobs; baseline: the leader sends the list."""
    _compare(bench, "follower-reads", [("hot", "EVALSHA DIGEST 2 b a", 1)], _queue(bench, 100_000))


@suite.section(Versus.FIXED)
def script_batching(bench):
    """Scripts on the same two partitions; baseline: one transaction for each call."""
    _compare(bench, "script-batching", [("hot", "EVALSHA DIGEST 2 b a", 48)], _queue(bench, 10))
