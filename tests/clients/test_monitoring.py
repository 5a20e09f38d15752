"""Tests the metrics and the files in deploy/monitoring with promtool and a real Prometheus."""

import json
import shutil
import signal
import struct
import subprocess
import time
import urllib.parse
import urllib.request
from pathlib import Path

from nodes import free_ports
from protected import ADMIN, PASSWORD, TLS, basic, eventually

ROOT = Path(__file__).resolve().parents[2]
MONITORING = ROOT / "deploy/monitoring"
DAY = 86_400


def test_alert_rules_pass_their_tests():
    subprocess.run(["promtool", "check", "rules", "--lint-fatal", "alerts.yml"], cwd=MONITORING, check=True)
    subprocess.run(["promtool", "test", "rules", "alerts.test.yml"], cwd=MONITORING, check=True)


def start_prometheus(cluster):
    """Runs Prometheus with the sample configuration, and returns a function that calls its API."""
    assert cluster.root(1).call("ACL SETUSER prometheus on >scrape +info") == "+OK"
    (cluster.directory / "prometheus.pass").write_text("scrape\n")
    shutil.copy(cluster.ca, cluster.directory)
    shutil.copy(MONITORING / "alerts.yml", cluster.directory)
    config = (MONITORING / "prometheus.yml").read_text().replace("15s", "2s")
    for node, port in enumerate(cluster.http_ports, 1):
        config = config.replace(f"quorate-{node}:7201", f"127.0.0.1:{port}")
    (cluster.directory / "prometheus.yml").write_text(config)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
    process = subprocess.Popen([*command, f"--web.listen-address={address}"], cwd=cluster.directory)
    cluster.closing.callback(cluster.closing.enter_context(process).kill)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def call(path, **parameters):
        with opener.open(f"http://{address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}") as response:
            return json.load(response)["data"]

    return call


def test_prometheus_scrapes_a_protected_cluster_and_fills_the_dashboard(protected):
    cluster = protected(ADMIN + TLS + "limits: { memory: 64MiB }").start_all()
    call = start_prometheus(cluster)
    cluster.admin(1).mset(dict.fromkeys(cluster.keys("key"), 1))
    done = cluster.tool("admin", "--user", "admin", "--password-file", "admin.pass", "backup", "saved")
    assert done.returncode == 0, done.stderr

    text = cluster.http(1, "/metrics", basic("admin", PASSWORD))[1]
    checked = cluster.run("promtool", "check", "metrics", input=text)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")

    def query(expression):
        return call("query", query=expression)["result"]

    def alerts():
        return {one["metric"]["alertname"] for one in query("ALERTS")}

    eventually("all nodes are scraped twice", lambda: query("count(rate(quorate_batches_total[1m])) == 3"))
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", []):
            expression = target["expr"].replace("$job", "quorate").replace("$instance", ".*")
            eventually(panel["title"], lambda: query(expression.replace("$__rate_interval", "1m")))

    cluster.kill(3)
    expected = {"QuorateNodeDown", "QuoratePartitionsUnderReplicated"}
    eventually("the alerts are pending", lambda: expected <= alerts())
    assert {rule["health"] for rule in call("rules")["groups"][0]["rules"]} == {"ok"}


def test_expired_certificate_fails_readiness_until_it_is_renewed(protected, monkeypatch):
    cluster = protected(ADMIN + TLS)
    assert cluster.tool("certs", "certs", "--days", 1).returncode == 0
    library, clock = cluster.directory / "clock.so", cluster.directory / "clock"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, ROOT / "tests/cluster/clock.c"], check=True)
    clock.write_bytes(bytes(24))
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(library))
        patch.setenv("QUORATE_TEST_CLOCK", str(clock))
        cluster.start_all()

    def days_left():
        lines = cluster.http(1, "/metrics", basic("admin", PASSWORD))[1].splitlines()
        [expiry] = [line.split()[1] for line in lines if line.startswith("quorate_certificate_expiry")]
        return round((float(expiry) - time.time()) / DAY)

    assert (cluster.http(1, "/readyz/certificate")[0], days_left()) == (200, 1)
    # Only the nodes' wall clocks advance, so this client still accepts the certificate.
    with clock.open("r+b") as offsets:
        offsets.write(struct.pack("=q", 2 * DAY * 1000))
    status, report = cluster.http(1, "/readyz")
    assert status == 503 and "[-]certificate failed" in report
    assert '"certificate_expired"' in cluster.http(1, "/health")[1]
    assert cluster.http(1, "/livez")[0] == 200

    assert cluster.tool("certs", "certs", "--days", 30).returncode == 0
    for process in cluster.processes.values():
        process.send_signal(signal.SIGHUP)
    eventually("the node is ready again", lambda: cluster.http(1, "/readyz")[0] == 200)
    assert days_left() == 30
