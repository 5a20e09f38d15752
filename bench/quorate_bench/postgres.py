"""PostgreSQL with the guarantee of three synced replicas: two standbys, and a quorum commit."""

import contextlib
import os
import shutil
import signal
from pathlib import Path

from .programs import Program
from .system import output_of, wait_until


def locate():
    """Returns the server on PATH, or else Debian's newest one, or None."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"),
                    key=lambda path: float(path.parts[-3]))
    path = shutil.which("postgres") or (debian and str(debian[-1]))
    return Program(path, "postgres", output_of([path, "--version"], 60).split()[2]) if path else None


@contextlib.contextmanager
def replicated(fleet, program):
    """Yields a running server, whose first node is the primary."""
    server, account = fleet.new_server(program), []
    data = server.directory / "data"
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        account = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
        shutil.chown(data, "postgres")
        for directory in (fleet.directory, server.directory):
            directory.chmod(0o711)

    def command(tool, *arguments):
        return [*account, Path(program.path).resolve().with_name(tool), *arguments]

    def ask(tool, node, *arguments):
        return output_of(command(tool, "-h", "127.0.0.1", "-p", node.port, "-U", "postgres", *arguments),
                         120, cwd=data)

    def start_node(name):
        ports = fleet.reserve_ports("client")
        node = fleet.spawn("postgres", command(
            "postgres", "-D", data / name, "-h", "127.0.0.1", "-p", ports["client"], "-k", "",
            "-c", "synchronous_standby_names=ANY 1 (*)"), ports)
        server.nodes.append(node)
        node.wait_ready(lambda: ask("pg_isready", node))
        return node

    try:
        output_of(command("initdb", "-D", data / "primary", "-U", "postgres", "-A", "trust"), 120, cwd=data)
        primary = start_node("primary")
        for name in ("standby-1", "standby-2"):
            ask("pg_basebackup", primary, "-D", data / name, "--write-recovery-conf", "-c", "fast")
            start_node(name)
        query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        wait_until("both standbys take part in commits",
                   lambda: ask("psql", primary, "-Atc", query).strip() == "2")
        yield server
    finally:
        # SIGKILL would leave the shared memory segment behind.
        for node in server.nodes:
            node.process.send_signal(signal.SIGQUIT)
            node.stop()
