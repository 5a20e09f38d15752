"""ioredis and BullMQ connect to a protected cluster as the manual describes."""

import pathlib
import re
import shlex

from nodes import free_ports
from protected import ADMIN, PASSWORD, TLS, Protected, Wire
from trial import need

CLIENT = """
const [port, password] = process.argv.slice(1);
const tls = { ca: require("fs").readFileSync("certs/ca.crt") };
const redis = new (require("ioredis"))({ port, username: "admin", password, tls });
redis.multi().mset("a", 1, "b", 2).acl("whoami").exec().then((replies) => {
  console.log(JSON.stringify(replies));
  redis.disconnect();
});
"""


def test_ioredis_logs_in_over_tls(tmp_path):
    need("ioredis.js")
    with Protected(tmp_path, ADMIN + TLS) as cluster:
        done = cluster.start_all().run("node", "-e", CLIENT, cluster.client_ports[1], PASSWORD)
    assert done.stdout == '[[null,"OK"],[null,"admin"]]\n', done.stderr


MANUAL = pathlib.Path(__file__).parents[2] / "docs"
QUEUE = """
const fs = require("fs");
const { Queue, Worker } = require("bullmq");
const sentinels = process.argv.slice(1).map((port) => ({ host: "127.0.0.1", port }));
const connection = { sentinels, name: "mymaster" };
RECIPE
new Queue("jobs", { connection, prefix: "shop" }).add("job", {});
new Worker("jobs", async () => {}, { connection, prefix: "shop" }).on("completed", () => process.exit());
"""


def test_bullmq_follows_the_recipes_for_a_user_and_for_sentinel_over_tls(tmp_path):
    need("bullmq.js")
    user = re.search(r"acl setuser shop .*", (MANUAL / "operating/security.md").read_text())[0]
    user = " ".join(shlex.split(user))
    recipe = re.search(r"```js\n(const tls = .*?)```", (MANUAL / "using/failover.md").read_text(), re.S)[1]
    with Protected(tmp_path, "") as cluster:
        ports = free_ports(3)
        for node, port in enumerate(ports, 1):
            cluster.head = cluster.head.replace(f"id: {node},", f"id: {node}, sentinel: {port},")
        cluster.configure(ADMIN + TLS)
        wire = Wire(cluster.start_all().dial(cluster.client_ports[0], cluster.context()))
        assert [wire.call(f"AUTH admin {PASSWORD}"), wire.call(user)] == ["+OK"] * 2
        done = cluster.run("node", "-e", QUEUE.replace("RECIPE", recipe), *ports)
    assert (done.returncode, done.stderr) == (0, "")
