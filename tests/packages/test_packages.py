"""Installs each package from the file that packages/build has written, without Rust on the PATH."""

import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
DIST = Path(os.environ["QUORATE_DIST"])
PATH = os.pathsep.join(directory for directory in os.environ["PATH"].split(os.pathsep)
                       if not any(shutil.which(tool, path=directory) for tool in ("cargo", "rustc", "quorate")))
ENVIRONMENT = {**os.environ, "PATH": PATH}


def built(pattern):
    [file] = DIST.glob(pattern)
    return file


def run(*command, **options):
    done = subprocess.run(command, text=True, capture_output=True, timeout=300, env=ENVIRONMENT, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def check_cleanup_after_a_kill(command, directory):
    """Kills the process group of a program that has started a cluster and printed its data directory."""
    with subprocess.Popen(command, cwd=directory, env=ENVIRONMENT, text=True, stdout=subprocess.PIPE,
                          stderr=subprocess.PIPE, start_new_session=True) as test:
        data = Path(test.stdout.readline().strip())
        assert (data / "node-3").is_dir()
        os.killpg(test.pid, signal.SIGKILL)
        # The server shares this pipe, so the pipe ends only when the server has exited.
        test.communicate(timeout=30)
    assert not data.exists()


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    venv = tmp_path_factory.mktemp("venv")
    run(sys.executable, "-m", "venv", venv)
    pins = REPOSITORY / "tests/frameworks/requirements.txt"
    run(venv / "bin/pip", "install", "--constraint", pins, built("*.whl"), "pytest", "rq")
    return venv / "bin/python"


def test_rq_runs_a_job_on_each_pytest_fixture(python, tmp_path):
    (tmp_path / "test_job.py").write_text("""
import pytest, redis, rq

@pytest.mark.parametrize("fixture, nodes", [("quorate_server", 1), ("quorate_cluster", 3)])
def test_job(request, fixture, nodes):
    urls = request.getfixturevalue(fixture).urls
    assert len(urls) == nodes
    job = rq.Queue(connection=redis.Redis.from_url(urls[0])).enqueue("operator.add", 2, 3)
    rq.Worker(["default"], connection=redis.Redis.from_url(urls[-1])).work(burst=True)
    assert job.return_value() == 5
""")
    assert "2 passed" in run(python, "-m", "pytest", cwd=tmp_path)
    assert run(python.with_name("quorate"), "version").startswith("quorate ")


def test_killed_python_leaves_nothing_behind(python, tmp_path):
    program = "import quorate, signal; cluster = quorate.start(3); print(cluster.data, flush=True); signal.pause()"
    check_cleanup_after_a_kill([python, "-c", program], tmp_path)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    project = tmp_path_factory.mktemp("project")
    (project / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--omit=optional", "--no-audit", built("quorate-[0-9]*.tgz"),
        built("quorate-linux-*.tgz"), cwd=project)
    return project


def test_bullmq_runs_a_job_after_one_call(project):
    # NODE_PATH supplies BullMQ.
    assert run("node", "--eval", """
const { Queue, Worker } = require("bullmq");
require("quorate").start().then(async (server) => {
  const connection = { host: "127.0.0.1", port: server.port };
  const [queue, worker] = [new Queue("q", { connection }), new Worker("q", async (job) => job.data.n + 1, { connection })];
  const completed = new Promise((resolve) => worker.on("completed", (job, result) => resolve(result)));
  await queue.add("increment", { n: 4 });
  console.log(await completed);
  await Promise.all([queue.close(), worker.close()]);
  await server.stop();
  console.log(require("fs").existsSync(server.data));
});""", cwd=project).split() == ["5", "false"]
    assert run(project / "node_modules/.bin/quorate", "version").startswith("quorate ")
    for manifest in (project / "node_modules").rglob("package.json"):
        assert "scripts" not in json.loads(manifest.read_text())


def test_killed_node_leaves_nothing_behind(project):
    program = "require('quorate').start({ nodes: 3 }).then(({ data }) => console.log(data)); setInterval(() => {}, 1000)"
    check_cleanup_after_a_kill(["node", "--eval", program], project)


def test_deb_installs_upgrades_and_keeps_the_data_when_removed(tmp_path):
    newer = tmp_path / "newer"
    run("dpkg-deb", "--raw-extract", built("*.deb"), newer)
    control = newer / "DEBIAN/control"
    control.write_text(control.read_text().replace("Version: ", "Version: 1:"))
    run("dpkg-deb", "--root-owner-group", "-Znone", "--build", newer, tmp_path / "newer.deb")
    root = [] if os.geteuid() == 0 else ["sudo", "--non-interactive"]
    run(*root, "unshare", "--mount", "--net", Path(__file__).with_name("deb.sh"), built("*.deb"), tmp_path / "newer.deb")


def test_archive_has_a_stripped_binary_with_its_notices_and_sbom(tmp_path):
    with tarfile.open(built("*.tar.gz")) as archive:
        archive.extractall(tmp_path)
    [root] = tmp_path.iterdir()
    assert ".symtab" not in run("readelf", "--sections", root / "quorate")
    assert "GLIBC_2.34" not in run("readelf", "--version-info", root / "quorate")
    run(REPOSITORY / ".ci/smoke", root / "quorate")
    notices = (root / "THIRD-PARTY-NOTICES").read_text()
    for holder in ("Lua.org", "Microsoft Corporation, Daan Leijen", "OpenSSL", "Leon Sorokin", "Tokio Contributors"):
        assert holder in notices
    components = {component["name"] for component in json.loads((root / "sbom.cdx.json").read_text())["components"]}
    assert {"actix", "raft", "rustls"} <= components


def test_checksums_cover_all_files():
    listed = dict(reversed(line.split()) for line in built("SHA256SUMS").read_text().splitlines())
    files = [file for file in DIST.iterdir() if file.name != "SHA256SUMS"]
    assert listed == {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
