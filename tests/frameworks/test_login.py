"""ioredis connects to a protected cluster using only its standard options."""

from protected import ADMIN, PASSWORD, TLS, Protected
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
