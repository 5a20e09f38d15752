"""The continuous archive: its cost, its age, a standby, and the speed of a restore. Needs SeaweedFS's `weed`."""

import json
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from ..load import Load
from ..report import at_most
from ..resp import call
from ..servers import SPREAD, SYNCED
from ..suite import Suite, Versus, positive
from ..system import Failure, output_of, wait_until

KEYS = 100_000
URL = "s3://archive/bench"

suite = Suite(rounds=5, seconds=4, clients=50)
suite.option("--restored", type=positive(int), default=12_000_000, help="keys to restore")
suite.option("--http", action="store_true", help="reach the store without TLS, so that uploads are hashed and signed")


def _start(bench, topology):
    """Starts an S3 server, and a cluster that archives itself there. Returns both."""
    if not shutil.which("weed"):
        raise Failure("weed is not on the PATH: install seaweedfs from conda-forge")
    parts = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = bench.fleet.reserve_ports("metricsPort", *parts)
    directory = bench.fleet.new_server(bench.ours).directory
    identity = {"name": "bench", "credentials": [{"accessKey": "bench", "secretKey": "bench"}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    certs, config = directory / "certs", directory / "cluster.yaml"
    config.write_text("cluster: store\nnodes: [{ id: 1, host: 127.0.0.1, client: 1, peer: 2, http: 3 }]\n")
    output_of([bench.ours.path, "--role", "certs", certs, "--config", config])
    tls = [] if bench.options.http else [f"-s3.cert.file={certs}/node-1.crt", f"-s3.key.file={certs}/node-1.key"]
    store = bench.fleet.spawn("weed", [
        "weed", "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.port.iceberg=0",
        "-master.volumeSizeLimitMB=1000", "-volume.max=100", f"-dir={directory}", f"-s3.config={directory}/s3.json",
        *tls, *(f"-{name}={port}" for name, port in ports.items())], {"http": ports["metricsPort"]})
    endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{ports['s3.port']}"
    store.wait_ready(lambda: output_of(["curl", "-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "bench:bench",
                                        "--cacert", certs / "ca.crt", "-X", "PUT", f"{endpoint}/archive"]))
    # The user's own endpoint and credentials must not apply.
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(AWS_ENDPOINT=endpoint, SSL_CERT_FILE=f"{certs}/ca.crt", AWS_ACCESS_KEY_ID="bench",
                      AWS_SECRET_ACCESS_KEY="bench", NO_PROXY="127.0.0.1")
    if not tls:
        os.environ["AWS_ALLOW_HTTP"] = "true"
    server = bench.fleet.start(bench.ours, replace(topology, extra=f"archive: {{ url: '{URL}' }}"))
    _wait_until_archived(server)
    return store, server


def _restorable(server):
    """Returns the newest restorable Unix time. Node 1 leads the catalog, so it is the archiver."""
    return (server.nodes[0].status()["archive"]["newest"] or 0) / 1000


def _wait_until_archived(server):
    now = time.time()
    wait_until("the archive is up to date", lambda: _restorable(server) > now, 300)


@suite.section(Versus.FIXED)
def cost(bench):
    """Writes with the archive on, over off."""
    for name, topology, goals in (("1 partition", SYNCED, {}), ("60 partitions", SPREAD, {"p99": at_most(1.5)})):
        servers = _start(bench, topology)[1], bench.fleet.start(bench.ours, topology)
        for pipeline in (1, 16):
            load = Load(clients=bench.options.clients, pipeline=pipeline, keys=KEYS)
            bench.compare(f"{name} {load}", servers, load, goals=goals | {"server CPU": at_most(1.1)})
        bench.fleet.stop_all()


@suite.section(Versus.FIXED)
def age(bench):
    """The highest age of the newest restorable moment, and the whole cluster's requests to the store."""
    store, server = _start(bench, SPREAD)

    def requests():
        counts = re.findall(rb"^SeaweedFS_s3_request_total\S* (\S+)", store.http("/metrics"), re.MULTILINE)
        if not counts:
            raise Failure("SeaweedFS reports no requests")
        return sum(map(float, counts))

    def observe(load):
        time.sleep(2)  # the last writes of the previous load
        before, start, ages = requests(), time.monotonic(), []
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(bench.generate, server, load) if load else pool.submit(time.sleep, bench.options.seconds)
            while not run.done():
                ages.append(-_restorable(server) + time.time())
                time.sleep(0.05)
            run.result()
        return {"age": max(ages), "requests": (requests() - before) / (time.monotonic() - start)}

    for name, load, most in (("idle", None, 0.5), ("one client", Load(clients=1, keys=KEYS), 5),
                             ("MSET P=16", Load("multiput", multi=2, pipeline=16, keys=KEYS), None)):
        rounds = [observe(load) for _ in range(bench.options.rounds)]
        bench.report.add_rounds(name, {"age": "s", "requests": "per s"}, rounds,
                                goals={"age": at_most(2), "requests": most and at_most(most)})


@suite.section(Versus.FIXED)
def standby(bench):
    """The highest lag of a standby under load, and the time from `admin promote` to its first write."""
    def observe(topology, load):
        _, primary = _start(bench, topology)
        follower = bench.fleet.start(bench.ours, replace(topology, extra=f"archive: {{ url: '{URL}', standby: true }}"))

        def applied():
            return (follower.nodes[0].status()["archive"]["applied"] or 0) / 1000

        wait_until("the standby has loaded", applied, 60)
        newest, lags = time.time(), []
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(bench.generate, primary, load)
            while not run.done():
                newest = max(newest, applied())
                lags.append(time.time() - newest)
                time.sleep(0.1)
            run.result()
        for node in primary.nodes:
            node.stop(kill=True)
        start = time.monotonic()
        follower.admin("promote")
        call(follower.port, "SET", "promoted", 1)
        seconds = time.monotonic() - start
        bench.fleet.stop_all()
        return {"lag": max(lags), "promotion": seconds}

    for name, topology in (("1 partition", SYNCED), ("60 partitions", SPREAD)):
        for pipeline in (1, 16):
            load = Load(clients=bench.options.clients, pipeline=pipeline, keys=KEYS)
            rounds = [observe(topology, load) for _ in range(bench.options.rounds)]
            bench.report.add_rounds(f"{name} {load}", {"lag": "s", "promotion": "s"}, rounds,
                                    goals={"lag": at_most(4), "promotion": at_most(5)})


@suite.section(Versus.FIXED)
def restore(bench):
    """A restore from the archive, over an import of the same keys from an RDB file."""
    _, source = _start(bench, SYNCED)
    bench.fill([source], bench.options.restored)
    _wait_until_archived(source)
    file = source.directory / "dump.rdb"
    source.admin("export", file)

    def discard(server):
        for node in server.nodes:
            node.stop(kill=True)
        shutil.rmtree(server.directory / "data")

    def load(*command):
        target = bench.fleet.start(bench.ours, SYNCED)
        start = time.monotonic()
        target.admin(*command)
        seconds = time.monotonic() - start
        discard(target)
        return {"time": seconds}

    discard(source)
    rounds = [(load("restore", URL), load("import", file)) for _ in range(bench.options.rounds)]
    bench.report.add_rounds(f"{bench.options.restored} keys", {"time": "s"}, *zip(*rounds), goals={"time": at_most(1)})
