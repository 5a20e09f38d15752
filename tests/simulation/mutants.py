#!/usr/bin/env python3
"""Shows that the simulator finds the deliberate bugs of mutants.toml.

All mutants are inserted into one copy of the sources, each behind a run-time switch, so one build
serves all of them (Untch, Offutt and Harrold 1993, "Mutation Analysis Using Mutant Schemata").
"""

import argparse
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
MUTANTS = tomllib.loads((Path(__file__).parent / "mutants.toml").read_text())


def mutated_files():
    """Returns the contents of the files that the mutants edit, by path. Exits if an edit is stale."""
    files = {}
    for name, mutant in MUTANTS.items():
        for path, old, new in mutant["edits"]:
            text = files.get(path) or (ROOT / path).read_text()
            if text.count(old) != 1:
                sys.exit(f"{name}: {path} contains {old!r} {text.count(old)} times: update mutants.toml")
            switch = f'(!quorate_base::rules::enabled("{name}"))'
            files[path] = text.replace(old, new.replace("BUG", switch))
    return files


def build():
    """Builds the simulator from a mutated copy of the sources, and returns its path."""
    copy, mutated = TARGET / "mutants", mutated_files()
    listed = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for path in subprocess.check_output(listed, cwd=ROOT, text=True).split("\0"):
        if not (ROOT / path).is_file():
            continue
        contents = mutated[path].encode() if path in mutated else (ROOT / path).read_bytes()
        # An unchanged file keeps its time, so that Cargo does not compile it again.
        if not (copy / path).exists() or (copy / path).read_bytes() != contents:
            (copy / path).parent.mkdir(parents=True, exist_ok=True)
            (copy / path).write_bytes(contents)
    target = copy / "target"
    environment = {**os.environ, "CARGO_TARGET_DIR": str(target)}
    subprocess.run(["cargo", "simulate", "--help"], cwd=copy, env=environment, stdout=subprocess.DEVNULL, check=True)
    return target / "simulation" / "examples" / "simulate"


def search(program, name, seeds):
    """Returns the first of the seeds 1 to `seeds` that fails because of a mutant, and its violation."""
    options, first = MUTANTS[name]["search"].split(), 1
    while first <= seeds:
        arguments = ["--first", str(first), "--seeds", str(seeds + 1 - first), "--no-reduce", "--mutant", name]
        output = subprocess.run([program, "search", *arguments, *options], stdout=subprocess.PIPE, text=True)
        failures = [(int(seed), text) for seed, text in re.findall(r"seed (\d+) violates: (.*)", output.stdout)]
        if not failures:
            output.check_returncode()
            return None
        seed, violation = min(failures)
        if violation == MUTANTS[name].get("violates", violation):
            if subprocess.run([program, "replay", str(seed), "--quiet", *options], capture_output=True).returncode == 0:
                return seed, violation
            print(f"seed {seed} also fails without {name}: {violation}", file=sys.stderr)
        first = seed + 1
    return None


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants to search for; the default is all")
    parser.add_argument("--seeds", type=int, default=500, help="seeds to try for each mutant")
    parser.add_argument("--check", action="store_true", help="only check that the edits still apply")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in MUTANTS]:
        parser.error(f"mutants.toml has no mutant {unknown[0]}")
    if arguments.check:
        mutated_files()
        return 0
    program, survivors = build(), 0
    print("| Mutant | Seeds needed | Violated property |\n| --- | --- | --- |")
    for name in arguments.names or MUTANTS:
        found = search(program, name, arguments.seeds)
        survivors += found is None
        seed, violation = found or (f"over {arguments.seeds}", "none")
        print(f"| `{name}` | {seed} | {violation} |", flush=True)
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
