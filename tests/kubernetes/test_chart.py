"""Renders the Helm chart, and runs its containers' commands in network namespaces.

Each pod gets its own address, and the environment and volumes that the chart declares. Nothing here
checks the manifests against a Kubernetes API server.
"""

import json
import os
import re
import shlex
import subprocess
import time
from pathlib import Path

import pytest
import yaml

CHART = Path(__file__).parents[2] / "deploy/helm"
BINARY = Path(os.environ["QUORATE_BINARY"]).resolve()
DOMAIN = "shop-peers.default.svc"
PASSWORDS = {"admin-password": "a" * 32, "metrics-password": "m" * 32, "peer-secret": "p" * 32,
             "archive-key": "k" * 32}
VALUES = {"image": "quorate:test", "authSecret": "auth", "serviceMonitor": {"enabled": True},
          "archive": {"claim": "archive", "encrypted": True},
          "config": {"partitions": 12}}
PODS_MAX = 5


def run(*command, **options):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=120,
                          **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def render(**values):
    """Returns the chart's objects by kind. Of several objects of a kind, the last one remains."""
    text = run("helm", "template", "shop", CHART, "--values", "-", input=json.dumps(VALUES | values))
    return {one["kind"]: one for one in yaml.safe_load_all(text) if one}


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


class Cluster:
    """A bridge in a user namespace, and the pods that are attached to it."""

    def __init__(self, directory):
        self.directory, self.processes, self.pods = directory, [], {}
        self.hub = self.spawn(["unshare", "--map-root-user", "--net"], (
            "ip link add hub type bridge && ip link set hub up && ip link set lo up && "
            "ip address add 10.77.0.254/24 dev hub"), "sleep 3600")
        self.enter = ["nsenter", "--target", str(self.hub.pid), "--user", "--net",
                      "--preserve-credentials"]
        hosts = (f"10.77.0.{n + 1} shop-{n}.{DOMAIN}\n" for n in range(PODS_MAX))
        (directory / "hosts").write_text("".join(hosts))
        (directory / "bin").mkdir()
        (directory / "bin/quorate").symlink_to(BINARY)
        self.write("auth", PASSWORDS)

    def write(self, volume, files):
        (self.directory / volume).mkdir(exist_ok=True)
        for name, text in files.items():
            (self.directory / volume / name).write_text(text)

    def spawn(self, prefix, preparation, command, **options):
        process = subprocess.Popen(
            [*prefix, "sh", "-c", f"{preparation} && echo ready && exec {command} >&2"],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, **options)
        self.processes.append(process)
        with process.stdout:
            assert process.stdout.readline() == b"ready\n"
        return process

    def start(self, pod, name, address):
        """Starts the container of a pod's `spec`."""
        (container,), link = pod["containers"], f"pod{len(self.processes)}"
        steps = [f"ip link add eth0 address 02:00:00:00:00:{address:02x} type veth "
                 f"peer name {link} netns {self.hub.pid}",
                 f"nsenter --net=/proc/{self.hub.pid}/ns/net ip link set {link} master hub up",
                 f"ip address add 10.77.0.{address}/24 dev eth0", "ip link set eth0 up",
                 "ip link set lo up", f"mount --bind {self.directory}/hosts /etc/hosts",
                 "mount -t tmpfs none /run", "mount -t tmpfs none /var/lib"]
        declared = {volume["name"] for volume in pod["volumes"]}
        for mount in container["volumeMounts"]:
            volume, path = mount["name"], mount["mountPath"]
            source = self.directory / (volume if volume in declared else f"{volume}-{name}")
            source.mkdir(exist_ok=True)
            steps += [f"mkdir -p {path}", f"mount --bind {source} {path}"]
        steps.append(f"cd {container['workingDir']}")
        env = {one["name"]: one.get("value", name) for one in container["env"]}
        env["PATH"] = f"{self.directory}/bin:{os.environ['PATH']}:/usr/sbin"
        return self.spawn([*self.enter, "unshare", "--net", "--mount"], " && ".join(steps),
                          shlex.join(container["command"]), env=env)

    def install(self, objects):
        """Starts the StatefulSet's missing pods, and waits until their probes pass."""
        self.write("config", objects["ConfigMap"]["data"])
        spec = objects["StatefulSet"]["spec"]
        pod = spec["template"]["spec"]
        for ordinal in set(range(spec["replicas"])) - set(self.pods):
            self.pods[ordinal] = self.start(pod, f"shop-{ordinal}", ordinal + 1)
        for ordinal in self.pods:
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                request = pod["containers"][0][probe]["httpGet"]
                eventually(lambda: self.get(ordinal, request["scheme"], request["path"]) is not None)

    def get(self, ordinal, scheme, path, *options):
        url = f"{scheme.lower()}://10.77.0.{ordinal + 1}:7201{path}"
        done = subprocess.run([*self.enter, "curl", "-fsk", "--noproxy", "*", "-m", "5", url, *options],
                              capture_output=True, text=True)
        return done.stdout if done.returncode == 0 else None

    def admin(self, *arguments):
        """Runs the command that the manual gives for `kubectl exec`."""
        return run("nsenter", "--target", self.pods[0].pid, "--user", "--net", "--mount", "--wd",
                   "--preserve-credentials", BINARY, "admin", "--yes", "--config", "cluster.yaml", "--user", "admin",
                   "--password-file", "../auth/admin-password", *arguments)


@pytest.fixture
def cluster(tmp_path):
    if subprocess.run(["unshare", "--map-root-user", "--net", "--mount", "true"]).returncode:
        pytest.skip("this machine does not allow user namespaces")
    cluster = Cluster(tmp_path)
    yield cluster
    for process in cluster.processes:
        process.kill()
        process.wait()


def test_chart_passes_the_linter():
    run("helm", "lint", "--strict", CHART, "--values", "-", input=json.dumps(VALUES))


def test_services_and_the_disruption_budget_select_the_pods():
    objects = render()
    labels = objects["StatefulSet"]["spec"]["template"]["metadata"]["labels"]
    peers = objects["Service"]
    assert peers["metadata"]["name"] == objects["StatefulSet"]["spec"]["serviceName"]
    assert peers["spec"]["selector"] == labels
    assert objects["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"] == labels
    assert objects["ServiceMonitor"]["spec"]["selector"]["matchLabels"] == peers["metadata"]["labels"]


@pytest.mark.parametrize("values, error", [
    ({"nodes": 2}, "at least `founders`"),
    ({"founders": 1}, "at least 3 `founders`"),
    ({"authSecret": ""}, "set `authSecret`"),
    ({"archive": {"url": "/var/lib/quorate"}}, "URL of object storage"),
])
def test_unsafe_values_are_refused(values, error):
    with pytest.raises(AssertionError, match=error):
        render(**values)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_pods_form_a_cluster_that_scales_and_is_backed_up(cluster, scheme):
    values = {}
    if scheme == "https":
        values["tlsSecret"] = "tls"
        certs = cluster.directory / "certs"
        cluster.write("certs", {"cluster.yaml": "cluster: shop\nnodes: [{id: 1, host: a, client: 1}]"})
        run(BINARY, "certs", ".", "--name", f"*.{DOMAIN}", cwd=certs)
        names = {"ca.crt": "ca.crt", "tls.crt": "node-1.crt", "tls.key": "node-1.key"}
        cluster.write("tls", {name: (certs / file).read_text() for name, file in names.items()})
    admin, metrics = (("-u", f"{user}:{PASSWORDS[f'{user}-password']}") for user in ("admin", "metrics"))

    def members():
        cluster.admin("moves", "wait")
        return set(json.loads(cluster.get(0, scheme, "/status", *admin))["map"]["members"])

    cluster.install(render(**values))
    assert cluster.get(1, scheme, "/tables/0/keys/a", *admin, "-X", "PUT", "-d", "1") is not None
    assert re.search("^quorate_", cluster.get(2, scheme, "/metrics", *metrics), re.MULTILINE)

    cluster.install(render(**values, nodes=4))
    assert members() == {"1", "2", "3", "4"}
    cluster.admin("decommission", "4")
    assert cluster.pods.pop(3).wait(30) == 0

    # The claim of a removed pod is deleted, and the pod returns under a new id.
    run("rm", "-r", cluster.directory / "data-shop-3")
    objects = render(**values, nodes=4, nodeIds={"3": 14})
    cluster.install(objects)
    assert members() == {"1", "2", "3", "14"}
    assert cluster.get(3, scheme, "/tables/0/keys/a", *admin) == "1"

    # A founder of a formed cluster joins again after it has lost its volume.
    founder = cluster.pods.pop(0)
    founder.terminate()
    assert founder.wait(30) == 0
    run("rm", "-r", cluster.directory / "data-shop-0")
    cluster.install(render(**values, nodes=4, nodeIds={"3": 14}, formed=True))
    assert b"--join" in Path(f"/proc/{cluster.pods[0].pid}/cmdline").read_bytes()
    assert members() == {"1", "2", "3", "14"}
    assert cluster.get(0, scheme, "/tables/0/keys/a", *admin) == "1"

    archive, key = cluster.directory / "archive/quorate", cluster.directory / "auth/archive-key"
    assert "intact: 1 keys" in run(BINARY, "admin", "verify-backup", archive, "--key-file", key)

    if scheme == "https":
        while cluster.pods:
            _, pod = cluster.pods.popitem()
            pod.kill()
            pod.wait()
        mutual = VALUES["config"] | {"tls": {"client_certificates": True}}
        cluster.install(render(**values, nodes=4, nodeIds={"3": 14}, formed=True, config=mutual))
