"""The cost of `quorate proxy`, in front of the default cluster."""

import shutil

from ..load import Load
from ..report import at_most
from ..servers import SYNCED, Server
from ..suite import Suite, Versus
from ..system import Failure

HAPROXY = """global
    nbthread 1
listen quorate
    mode tcp
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    bind 127.0.0.1:{client}
    server leader 127.0.0.1:{leader}
"""

suite = Suite(rounds=5, seconds=0.6, keys=10_000)


def _start(bench):
    """Starts a cluster and a proxy, and returns both."""
    (cluster,), ports = bench.start(SYNCED), bench.fleet.reserve_ports("client")
    bench.fill([cluster], bench.options.keys)
    proxy = bench.fleet.spawn("proxy", [bench.ours.path, "proxy", "--url", f"redis://127.0.0.1:{cluster.port}",
                                        "--listen", f"127.0.0.1:{ports['client']}"], ports)
    proxy.wait_ready()
    return cluster, proxy


def _compare(bench, cluster, sides, goals=None):
    """Loads the first process of each side, and counts the CPU time of all its processes."""
    servers = [Server(cluster.program, cluster.directory, nodes) for nodes in sides]
    for mix in ("get", "set"):
        for depth in (1, 16):
            load = Load(mix, pipeline=depth, keys=bench.options.keys)
            bench.compare(f"{mix} P={depth}", servers, load, goals=goals)


@suite.section(Versus.FIXED)
def haproxy(bench):
    """The proxy's own CPU time; baseline: HAProxy in TCP mode, with one thread."""
    if not shutil.which("haproxy"):
        raise Failure("haproxy is not on PATH: install it, or use --only direct")
    (cluster, proxy), ports = _start(bench), bench.fleet.reserve_ports("client")
    config = bench.fleet.directory / "haproxy.cfg"
    config.write_text(HAPROXY.format(leader=cluster.port, **ports))
    peer = bench.fleet.spawn("haproxy", ["haproxy", "-db", "-f", config], ports)
    peer.wait_ready()
    _compare(bench, cluster, [[proxy], [peer]], {"server CPU": at_most(1.5)})


@suite.section(Versus.FIXED)
def direct(bench):
    """The proxy and the nodes together; baseline: clients of the leader."""
    cluster, proxy = _start(bench)
    _compare(bench, cluster, [[proxy, *cluster.nodes], cluster.nodes])
