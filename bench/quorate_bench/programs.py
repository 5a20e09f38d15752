"""Builds or locates server binaries and identifies them."""

import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .system import REPOSITORY, TARGET, Failure, output_of


@dataclass(frozen=True)
class Program:
    """A server binary: Quorate, Redis, Valkey, etcd, PostgreSQL or the floor."""

    path: str
    name: str
    version: str

    @property
    def is_quorate(self):
        return self.name == "quorate"

    def __str__(self):
        return f"{self.name} {self.version}"


def identify(path, banner):
    """Returns the program at `path`, given the output of its `--version`."""
    if match := re.match(r"quorate\S* (.+)", banner):
        return Program(path, "quorate", match[1].strip())
    if match := re.match(r"(Redis|Valkey) server v=(\S+)", banner):
        return Program(path, match[1].lower(), match[2])
    raise Failure(f"{path} is not quorate, redis-server or valkey-server: "
                  f"--version printed {banner.strip()[:80]!r}")


def locate(name):
    """Returns the program with the given path, or with the given name on PATH."""
    path = shutil.which(name)
    if path is None:
        raise Failure(f"{name} is not an executable file: install it, or pass its path")
    # Symbolic links stay unresolved: redis-server chooses its mode by the name it is run under.
    return identify(os.path.abspath(path), output_of([path, "--version"], 60))


def quorate(path):
    """Returns the Quorate binary at `path`. Without a path, builds this tree's release binary."""
    if path is None:
        cargo_build()
        path = TARGET / "release/quorate"
    program = locate(os.path.abspath(path))
    if not program.is_quorate:
        raise Failure(f"{path} is {program}, not Quorate: pass other servers to --against")
    return program


def redis():
    """Returns Redis 8 if it is installed as redis-server-8, or else redis-server."""
    return locate(find_server("redis") or "redis-server")


def etcd():
    """Returns the etcd on PATH."""
    if not shutil.which("etcd"):
        raise Failure("etcd is not on PATH: install it (Debian: etcd-server)")
    return Program("etcd", "etcd", output_of(["etcd", "--version"], 60).split()[2])


def etcd_driver():
    """Builds the load generator for etcd, and returns its path."""
    crate = REPOSITORY / "bench/etcd"
    cargo_build("--manifest-path", crate / "Cargo.toml", "--target-dir", crate / "target")
    return crate / "target/release/etcd-load"


def native(name, directory, *flags):
    """Compiles a program of native/ into `directory`, unless it is there already. Returns its path."""
    path, source = directory / name, Path(__file__).with_name("native") / f"{name}.c"
    if not path.exists():
        output_of(["cc", "-O2", "-Wall", *flags, "-o", path, source], 120)
    return path


def cargo_build(*arguments):
    command = ["cargo", "build", "--release", "--locked", *map(str, arguments)]
    if subprocess.run(command, cwd=REPOSITORY).returncode != 0:
        raise Failure(f"{' '.join(command)} failed")


def find_server(name):
    """Returns the path of "redis" or "valkey", or None. Also looks where .ci/install puts them."""
    search = f"{os.environ['PATH']}:{TARGET / 'tools/bin'}"
    return shutil.which(f"{name}-server-8", path=search) or shutil.which(f"{name}-server", path=search)
