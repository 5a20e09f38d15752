"""Drives the console in headless Chromium against three processes.

Set QUORATE_SCREENSHOTS to a directory to save every view at desktop and phone width, light and dark.
"""

import contextlib
import json
import threading

import pytest
import redis
from browser import DESKTOP, IS_INSTALLED, PHONE, Browser
from nodes import LOOPBACK, PARTITIONS, running
from protected import ADMIN, PASSWORD, SECRET
from selenium.webdriver.common.keys import Keys

pytestmark = pytest.mark.skipif(not IS_INSTALLED, reason="SKIPPED: no chromium and chromedriver")

VIEWS = ["overview", "partitions", "workload", "data", "events"]
MARKUP = "<img src=//example.invalid/x onerror=alert(1)><script>alert(2)</script>"
HOSTILE_KEYS = {
    # The name, and the text that the console must show for it.
    f"evil:{MARKUP}".encode(): MARKUP,
    "evil:\u202egnp.exe".encode(): "gnp.exe",
    b"evil:\xff\x00&table=1#%41": "&table=1#%41",
    b"evil:" + b"W" * 20_000: "W" * 100,
}


class Console(Browser):
    """The console of one node."""

    def __init__(self, cluster, node=1):
        super().__init__()
        self.origins = [f"http://127.0.0.1:{port}/" for port in cluster.http_ports]
        self.driver.get(self.origins[node - 1])

    def open(self, view):
        self.find(f"nav [href='#{view}']").send_keys(Keys.ENTER)
        self.find(f"#{view}-view :is(.card, #refused)")

    def log_in(self, user, password):
        self.find("#user").clear()
        self.find("#user").send_keys(user, Keys.TAB, password, Keys.ENTER)

    def log_out(self):
        self.find("#logout").send_keys(Keys.ENTER)
        self.find("#user")

    def command(self, line, reply):
        count = len(self.texts(".reply"))
        self.find("#command").send_keys(line, Keys.ENTER)
        self.wait(line, lambda: self.texts(".reply")[count:] not in ([], ["…"]))
        assert reply in self.texts(".reply")[-1]

    def search(self, prefix):
        self.find("#prefix").clear()
        self.find("#prefix").send_keys(prefix, Keys.ENTER)
        self.expect("[aria-label=Keys] footer", "found")
        return self.texts("[aria-label=Keys] td a")

    def open_key(self, text):
        index = next(n for n, name in enumerate(self.texts("[aria-label=Keys] td a")) if text in name)
        self.find(f"[aria-label=Keys] tbody tr:nth-child({index + 1}) a").send_keys(Keys.ENTER)
        self.expect("#key .name", text)

    def wait_for_refreshes(self):
        """Waits until the page has been redrawn with new data at least once."""
        count = "return performance.getEntriesByName(location.origin + '/api/overview').length"
        self.run("performance.clearResourceTimings()")
        self.wait("two polls", lambda: self.run(count) >= 2)

    def check_layout(self, name):
        """Checks that the page fits the screen at both widths."""
        for device, size in [("phone", PHONE), ("desktop", DESKTOP)]:
            for theme in ["dark", "light"]:
                self.emulate(size, dark=theme == "dark")
                fits = "return document.documentElement.scrollWidth <= innerWidth"
                self.wait(f"{name} fits a {device}", lambda: self.run(fits))
                self.picture(f"{name}-{device}-{theme}")

    def check_harmless(self):
        """Checks that no script failed, no policy was violated and no other site was contacted."""
        messages = [entry["message"] for entry in self.driver.get_log("browser") if entry["level"] == "SEVERE"]
        assert [text for text in messages if "Failed to load resource" not in text] == []
        events = [json.loads(entry["message"])["message"] for entry in self.driver.get_log("performance")]
        sent = [event["params"] for event in events if event["method"] == "Network.requestWillBeSent"]
        urls = {request["request"]["url"] for request in sent if request["documentURL"].startswith("http")}
        assert urls and [url for url in urls if not url.startswith(tuple(self.origins))] == []


@contextlib.contextmanager
def load(client, hot_key):
    """Reads `hot_key` often, and writes other keys, until the block ends."""
    stop = threading.Event()

    def run():
        while not stop.wait(0.01):
            pipeline = client.pipeline(transaction=False)
            for n in range(20):
                pipeline.get(hot_key) if n % 4 else pipeline.set(f"load:{n}", n)
            with contextlib.suppress(redis.RedisError):
                pipeline.execute()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_remaining_moves_are_shown():
    with running(replicas=1, durability="sync") as cluster, Console(cluster) as page:
        with cluster.connect(1) as client:
            def reconfigure(*edits):
                client.execute_command("CLUSTER", "RECONFIGURE", json.dumps(edits))

            reconfigure({"pause": True}, {"set_replicas": [0, 3]})
            page.expect("#moves", f"{PARTITIONS} moves left")
            page.expect("#moves", "paused")
            reconfigure({"pause": False})
            page.wait("the moves have finished", lambda: not page.texts("#moves"))
        page.check_harmless()


def test_operator_follows_a_node_failure():
    with running(replicas=3, durability="sync") as cluster, Console(cluster) as page:
        page.expect("#health", "Healthy")
        page.expect("#first-commands", f"redis-cli -p {cluster.client_ports[0]} set")
        page.check_layout("empty")

        with cluster.connect(2) as client, load(client, "hot:key"):
            check_load_is_charted(page)
            check_refreshes_do_not_disturb(page)
            check_hot_key_can_be_copied(page)
            check_proxy_is_listed(page, cluster)
            check_killed_node_is_shown(page, cluster)

            cluster.start(3)
            page.open("overview")
            page.expect("#health", "Healthy")
            page.wait("no data is missing", lambda: not page.texts("#missing"))

        check_latency_is_explained(page)
        check_hidden_tab_is_silent(page)
        check_loss_of_serving_node(page, cluster)
        page.check_harmless()


def check_load_is_charted(page):
    # The throughput line has the accent colour. Without load, it lies at the bottom of the plot.
    is_line_high = """
        const canvas = document.querySelector('.chart canvas');
        const copy = new OffscreenCanvas(canvas.width, canvas.height / 2).getContext('2d');
        copy.drawImage(canvas, 0, 0);
        const { data } = copy.getImageData(0, 0, canvas.width, canvas.height / 2);
        return data.some((red, at) => at % 4 == 0 && red < 60 && data[at + 2] > 200 && data[at + 3] > 150);
    """
    page.wait("the legend shows reads", lambda: page.texts(".legend b")[1] not in ("0", "–"))
    page.wait("the chart shows load", lambda: page.run(is_line_high))
    page.wait("the legend shows latency", lambda: page.texts(".chart:nth-child(2) .legend b")[0].endswith("s"))
    page.wait("the first commands disappear", lambda: not page.texts("#first-commands"))


def check_refreshes_do_not_disturb(page):
    page.emulate((1280, 400))
    page.find(".plot").send_keys(Keys.ARROW_LEFT, Keys.ARROW_LEFT)
    page.expect(".chart figcaption .hint", ":")  # The time under the cursor.
    page.run("getSelection().selectAllChildren(document.querySelector('[aria-label=Nodes] td'))")
    state = "return [document.activeElement, scrollY, getSelection().toString()]"
    before = page.run(state)
    assert before[0] == page.find(".plot") and before[1] > 0 and before[2].strip() == "Node 1"
    page.wait_for_refreshes()
    assert page.run(state) == before
    page.run("getSelection().empty()")
    page.emulate(DESKTOP)


def check_hot_key_can_be_copied(page):
    page.open("workload")
    page.expect("[aria-label='Hot keys'] tbody tr:first-child", "hot:key")
    select = "getSelection().selectAllChildren(arguments[0]); return getSelection().toString()"
    selected = page.run(select, page.find("[aria-label='Hot keys'] tbody"))
    page.wait_for_refreshes()
    page.wait_for_refreshes()
    assert page.run("return getSelection().toString()") == selected


def check_proxy_is_listed(page, cluster):
    with cluster.proxy() as port, redis.Redis(LOOPBACK, port) as client:
        assert client.ping()
        page.open("workload")
        page.wait("each node lists the proxy", lambda: len(page.texts("[aria-label=Proxies] tbody tr")) == 3)
        page.check_layout("proxies")


def check_killed_node_is_shown(page, cluster):
    page.open("overview")
    cluster.kill(3)
    page.expect("#health", "Degraded: node 3 is down")
    page.expect("#health", "no more nodes may fail")
    page.expect("[aria-label=Nodes] tbody tr:nth-child(3)", "Down")
    assert page.driver.title.startswith("Degraded")
    expected = {
        "overview": ("#status", "Degraded"),
        "partitions": ("tbody tr", "Under-replicated"),
        "workload": ("[aria-label=Commands]", "GET"),
        "data": ("[aria-label=Keys]", "load:"),
        "events": ("tbody tr", "Node down"),
    }
    for view in VIEWS:
        page.open(view)
        page.expect(*expected[view])
        if view != "data":
            page.expect("#missing", "No data from node 3")
        page.check_layout(view)
    # The survivors cannot always prove that the process has exited.
    assert any(text.endswith(("Node 3 is down", "lost contact with node 3")) for text in page.texts("td"))


def check_latency_is_explained(page):
    """Runs the explanation on invented histories, because real latency cannot be dictated."""
    explain = """
        const [slowSeconds, slowNode, events, done] = arguments;
        const usual = { wal_sync_p99_us: 800, peer_rtt_p99_us: 300, busy_percent: 20 };
        const points = Array.from({ length: 60 }, (_, second) => {
            const isSlow = slowSeconds.includes(second);
            const nodes = { 1: usual, 2: isSlow ? { ...usual, ...slowNode } : usual };
            return { second, cluster: { p99_us: isSlow ? 50000 : 1000 }, nodes };
        });
        // One lock wait while latency is low must not become the usual lock wait.
        points[10].nodes[2] = { ...usual, lock_wait_p99_us: 30000 };
        import('./assets/series.js').then((series) => done(series.explainLatency(points, events)));
    """

    def explanation(seconds, node, events=()):
        return page.driver.execute_async_script(explain, list(seconds), node, events)

    assert explanation([], {}) is None
    assert explanation(range(20, 60), {"wal_sync_p99_us": 48000}) == {
        "rise": "p99 latency has risen from 1 ms to 50 ms.",
        "causes": ["WAL sync reached 48 ms on node 2"],
    }
    busy = explanation([30], {"lock_wait_p99_us": 30000, "peer_rtt_p99_us": 900, "busy_percent": 99})
    assert busy["causes"] == ["A worker thread was up to 99% busy on node 2", "Lock wait reached 30 ms on node 2"]
    # A long command does not saturate its thread, but delays the replies to other nodes.
    assert explanation([30], {"peer_rtt_p99_us": 40000, "busy_percent": 50})["causes"] == [
        "A worker thread was up to 50% busy on node 2",
        "Peer round trip reached 40 ms on node 2, which includes waits for that thread",
    ]
    assert explanation([0, 1], {}) is None, "a slow start is not a rise"
    events = [{"time_ms": 29_500, "text": "Node 3 is down"}, {"time_ms": 5_000, "text": "Too early"}]
    assert explanation([30], {}, events)["causes"] == ["Node 3 is down"]


def check_hidden_tab_is_silent(page):
    # The driver keeps every tab visible, so the script imitates a hidden one for three intervals.
    requests_while_hidden = """
        const [done, original] = [arguments[0], fetch];
        const setHidden = (value) => {
            Object.defineProperty(document, 'hidden', { value, configurable: true });
            document.dispatchEvent(new Event('visibilitychange'));
        };
        let requests = 0;
        setHidden(true);
        fetch = (...request) => (requests++, original(...request));
        setTimeout(() => { done(requests); fetch = original; setHidden(false); }, 3000);
    """
    assert page.driver.execute_async_script(requests_while_hidden) == 0
    page.wait_for_refreshes()


def check_loss_of_serving_node(page, cluster):
    cluster.kill(1)
    page.expect("#stale", "Node 1, which serves this page, is not responding")
    page.expect("#health", "Last known state")
    page.check_layout("stale")
    cluster.start(1)
    page.wait("the page reconnects", lambda: not page.texts("#stale"))

    cluster.kill(1)
    page.find("#stale a").send_keys(Keys.ENTER)
    page.expect(".session", "node 2")
    page.expect("#health", "node 1 is down")


def test_overview_shows_the_restorable_time(protected, tmp_path):
    cluster = protected(ADMIN + f"archive: {{ url: {tmp_path}/archive }}\n").start_all()
    with Console(cluster) as page:
        page.log_in("admin", PASSWORD)
        page.expect("#overview-view", "Restorable up to")


def test_login_survives_a_reload_and_the_audit_log_names_the_user(protected):
    cluster = protected(ADMIN).start_all()
    admin = cluster.admin(1)
    admin.flushall()
    with Console(cluster) as page:
        page.log_in("admin", PASSWORD)
        page.expect("#health", "Healthy")
        stored = page.run("return Object.values(sessionStorage).map((text) => atob(text.split(' ')[1]))")
        assert len(stored) == 1 and PASSWORD not in stored[0]
        page.run("location.hash = 'audit'; location.reload()")
        page.expect("#audit-view", "flushall")
        page.expect("#audit-view", "admin")

        admin.execute_command("ACL SETUSER admin >another")
        page.expect("#login-error", "no longer valid")


def test_users_see_only_their_keys_and_keys_are_harmless(protected):
    cluster = protected(
        ADMIN
        + '  - { name: shop, password: { file: admin.pass }, rules: "~shop:* +@all -@dangerous" }\n'
        + '  - { name: watcher, password: { file: admin.pass }, rules: "~shop:* +@all" }\n'
        + "http_token: { file: secret.pass }\n"
        + "tables: [{ index: 2, name: carts, mode: eventual, replicas: 3, durability: interval }]\n"
    ).start_all()
    admin = cluster.admin(1)
    admin.mset({"shop:open": "yes", "secret:plan": "x"})

    with Console(cluster) as page:
        page.log_in("admin", "wrong")
        page.expect("#login-error", "wrong")
        assert not page.texts("nav")
        page.check_layout("login")
        page.log_in("admin", PASSWORD)
        page.expect("#health", "Healthy")
        assert page.run("return [localStorage.length, document.cookie]") == [0, ""]

        check_hostile_keys(page, admin)
        check_types(page, cluster)
        page.log_out()
        check_restricted_users(page, admin)

        page.find(".login [type=button]").send_keys(Keys.ENTER)
        page.find("#secret").send_keys(SECRET, Keys.ENTER)
        page.expect(".session", "Token")
        page.check_harmless()


def check_hostile_keys(page, admin):
    for number, key in enumerate(HOSTILE_KEYS):
        admin.set(key, f"value {number} {MARKUP}\u202e")
    injected = "return document.querySelectorAll('main img, main script').length"

    page.open("data")
    assert len(page.search("evil:")) == len(HOSTILE_KEYS)
    for number, text in enumerate(HOSTILE_KEYS.values()):
        page.open_key(text)
        page.expect("[aria-label=Value] td", f"value {number} {MARKUP}")
        assert page.run(injected) == 0
        assert not set("\u202e\0") & set(page.texts("main")[0])
    page.command(f'ECHO "{MARKUP}"', MARKUP)
    page.check_layout("hostile")

    # The Workload view links a hot key to its value.
    admin.client_setname("<img/src=x>")
    with load(admin, f"evil:{MARKUP}"):
        page.open("workload")
        page.expect("[aria-label='Hot keys'] tbody tr:first-child", MARKUP)
        page.expect("[aria-label=Clients]", "<img/src=x>")
        assert page.run(injected) == 0
        page.find("[aria-label='Hot keys'] td a").send_keys(Keys.ENTER)
        page.expect("[aria-label=Value] td", "value 0")


def check_types(page, cluster):
    for line, reply in [
        ("HSET type:hash name Ada", "1"),
        ("EXPIRE type:hash 90000", "1"),
        ("RPUSH type:list first second", "2"),
        ("SADD type:set member", "1"),
        ("ZADD type:zset 1.5 ann", "1"),
        ("XADD type:stream 7-1 kind sale", "7-1"),
        ("JSON.SET type:json $ [12]", "OK"),
        ("BF.RESERVE type:bloom 0.01 1234", "OK"),
    ]:
        page.command(line, reply)
    page.search("type:")
    page.open_key("type:json")
    assert page.texts("[aria-label=Value] td") == ["[\n  12\n]"]
    page.open_key("type:bloom")
    assert page.texts("[aria-label=Value] td")[:2] == ["Capacity", "1234"]
    for kind, cells in [
        ("list", ["0", "first", "1", "second"]),
        ("set", ["member"]),
        ("zset", ["ann", "1.5"]),
        ("stream", ["7-1", "kind", "sale"]),
        ("hash", ["name", "Ada"]),
    ]:
        page.open_key(f"type:{kind}")
        assert page.texts("[aria-label=Value] td") == cells
    page.expect(".facts", "TTL1 d")
    page.check_layout("types")

    for node, value in [(1, "milk"), (2, "bread")]:
        cluster.admin(node, db=2).execute_command("V.SET", "type:cart", "", value)
    carts = cluster.admin(1, db=2)
    page.wait("the siblings meet", lambda: len(carts.execute_command("V.GET", "type:cart")[1]) == 2)
    page.find("#table").send_keys("carts")
    page.expect("[aria-label=Keys] td a", "type:cart")
    page.open_key("type:cart")
    assert sorted(page.texts("[aria-label=Value] td")) == ["bread", "milk"]
    page.check_layout("siblings")


def check_restricted_users(page, admin):
    page.run("location.hash = 'overview'")
    page.log_in("shop", PASSWORD)
    page.expect("#refused", "User shop may not see the Overview view")
    page.check_layout("refused")
    page.open("data")
    assert page.search("") == ["shop:open"]
    page.command("GET secret:plan", "NOPERM")
    page.command("GET shop:open", "yes")
    page.log_out()

    # This user may monitor the cluster, but may not read its hottest key.
    page.log_in("watcher", PASSWORD)
    with load(admin, "secret:plan"):
        page.open("workload")
        page.expect("[aria-label='Hot keys']", "Your ACL rules hide")
        assert "secret:" not in page.driver.page_source

    admin.acl_deluser("watcher")
    page.expect("#login-error", "no longer valid")
    assert not page.texts(".view")
