//! Tests of the web console's API. Responses are also validated against `/openapi.json`.

use crate::harness::{Cluster, PARTITIONS, TIMEOUT, dial, eventually};
use crate::http::{Api, HttpReply, request};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

const CONSOLE: (&str, &str) = ("quorate-console", "1");

/// A page of the console, with its `Authorization` header.
struct Page {
    api: Api,
    authorization: String,
}

impl Page {
    fn open(cluster: &Cluster, node: u16) -> Page {
        Page { api: Api::at(cluster.ports(node).http), authorization: String::new() }
    }

    fn open_with(cluster: &Cluster, token: &str) -> Page {
        let authorization = format!("Bearer {token}");
        let api = Api::with(cluster.ports(1).http, &[("authorization", &authorization)]);
        Page { api, authorization }
    }

    fn logged_in(self, user: &str, password: &str) -> Page {
        let pair = STANDARD.encode(format!("{user}:{password}"));
        Page { authorization: format!("Basic {pair}"), ..self }
    }

    #[track_caller]
    fn send(&self, method: &str, path: &str, body: &str) -> HttpReply {
        let headers = [CONSOLE, ("authorization", &self.authorization)];
        self.api.send(method, &format!("/api/{path}"), &headers, body.as_bytes())
    }

    #[track_caller]
    fn status(&self, path: &str) -> u16 {
        self.send("GET", path, "").status
    }

    #[track_caller]
    fn get(&self, path: &str) -> Value {
        let reply = self.send("GET", path, "");
        assert_eq!(reply.status, 200, "{path}: {}", reply.json());
        reply.json()
    }

    #[track_caller]
    fn wait(&self, path: &str, description: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(description, TIMEOUT, || Some(self.get(path)).filter(&holds))
    }

    #[track_caller]
    fn wait_for_event(&self, text: &str) {
        self.wait("events", text, |view| {
            column(&view["events"], "/text").iter().any(|line| line == text)
        });
    }

    #[track_caller]
    fn prompt(&self, line: &str) -> String {
        let reply = self.send("POST", "command", &json!({ "line": line }).to_string()).json();
        reply["output"].as_str().or(reply["error"].as_str()).expect("text").to_owned()
    }

    /// Returns the elements of `list` on each page of a paged path.
    fn pages(&self, path: &str, list: &str) -> Vec<Vec<Value>> {
        let mut pages = vec![self.get(path)];
        while let Some(cursor) = pages.last().and_then(|page| page["cursor"].as_str()) {
            pages.push(self.get(&format!("{path}&cursor={cursor}")));
        }
        pages.iter().map(|page| column(&page[list], "")).collect()
    }

    fn keys(&self, query: &str) -> Vec<Value> {
        column(&self.pages(&format!("keys?{query}"), "keys").concat().into(), "/key/text")
    }
}

/// Sends a command to the prompt of node 1, and does not wait for the response.
fn begin_prompt(cluster: &Cluster, page: &Page, line: &str) -> TcpStream {
    let (mut stream, body) = (dial(cluster.ports(1).http), json!({ "line": line }).to_string());
    let request = format!(
        "POST /api/command HTTP/1.1\r\nHost: localhost\r\nQuorate-Console: 1\r\n\
         Authorization: {}\r\nContent-Length: {}\r\n\r\n{body}",
        page.authorization,
        body.len()
    );
    stream.write_all(request.as_bytes()).expect("writes");
    stream
}

/// Returns the value at `pointer` in each element of an array.
fn column(array: &Value, pointer: &str) -> Vec<Value> {
    let elements = array.as_array().expect("an array").iter();
    elements.map(|element| element.pointer(pointer).cloned().unwrap_or_default()).collect()
}

/// Returns the seconds in which a column of the series is above 0.
fn active_seconds(series: &Value, pointer: &str) -> BTreeSet<u64> {
    let values = column(series.pointer(pointer).expect("a column"), "");
    let points = column(&series["time"], "").into_iter().zip(values);
    points.filter(|(_, value)| value.as_u64() > Some(0)).filter_map(|(at, _)| at.as_u64()).collect()
}

#[test]
fn console_follows_failures_and_works_without_a_quorum() {
    // Without a cluster secret, only this setting allows the password that the test sets.
    let more = "insecure: true\n";
    let mut cluster = Cluster::start_with_clocks([0, 3_600_000, -3_600_000], more)
        .unwrap_or_else(|| Cluster::start_with(more));
    let page = Page::open(&cluster, 1);
    cluster.wait_log(1, &[&format!("console: http://127.0.0.1:{}/", cluster.ports(1).http)]);
    let is_healthy = |view: &Value| view["health"]["level"] == "healthy";
    assert_eq!(page.wait("overview", "the cluster is healthy", is_healthy)["keys"], 0);

    let mut client = cluster.connect(3);
    let writes: Vec<String> = (0..200).map(|n| format!("SET key:{n} value")).collect();
    eventually("the load appears in the partitions", TIMEOUT, || {
        client.pipeline(&writes);
        let loads = column(&page.get("partitions")["partitions"], "/ops_per_s");
        loads.iter().all(|load| load.as_u64() > Some(0)).then_some(())
    });
    let has_load = |series: &Value| {
        let columns =
            ["/cluster/writes", "/cluster/p99_us", "/nodes/2/commands", "/nodes/2/wal_sync_p99_us"];
        columns.iter().all(|pointer| !active_seconds(series, pointer).is_empty())
    };
    let load =
        active_seconds(&page.wait("series", "the load is charted", has_load), "/nodes/2/commands");
    page.wait("overview", "each key counts once", |view| view["keys"] == 200);
    assert_eq!(page.prompt("CONFIG SET slowlog-max-len 77"), "OK");
    page.wait_for_event("The setting slowlog-max-len changed to '77'");

    assert_eq!(page.prompt("CLUSTER BACKUPDONE"), "OK");
    page.wait_for_event("A backup finished");

    cluster.pause(2);
    page.wait("overview", "node 2 is silent", |view| view["missing"] == json!([2]));
    page.wait_for_event("Nodes 1 and 3 lost contact with node 2");
    cluster.resume(2);
    page.wait("overview", "the cluster is healthy again", is_healthy);

    // The paused node has unread input, so its connections are reset instead of closed.
    cluster.pause(3);
    page.wait("overview", "node 3 is silent", |view| view["missing"] == json!([3]));
    cluster.kill(3);
    let overview = page.wait("overview", "the cluster is degraded", |view| {
        view["nodes"][2]["state"] == "down" && view["health"]["level"] == "degraded"
    });
    assert_eq!(overview["health"]["may_fail"], 0);
    assert_eq!(overview["nodes"][2]["status"], Value::Null);
    let partitions = &page.get("partitions")["partitions"];
    assert!(column(partitions, "/replicas/2/role").iter().all(|role| role == "missing"));
    assert!(active_seconds(&page.get("series"), "/nodes/2/commands").is_superset(&load));
    page.wait_for_event("Node 3 is down");
    cluster.start_all();
    page.wait("overview", "node 3 has recovered", is_healthy);
    page.wait_for_event("Node 3 restarted");

    assert_eq!(page.prompt("CONFIG SET requirepass opensesame"), "OK");
    assert_eq!(page.status("session"), 401);
    cluster.kill(2);
    cluster.kill(3);
    let page = page.logged_in("default", "opensesame");
    // The prompt fails only after the lease on the users has expired.
    eventually("the users are unconfirmed", TIMEOUT, || {
        page.prompt("GET key:1").contains("to confirm its users").then_some(())
    });
    assert_eq!(page.get("session")["user"], "default");
    page.wait("overview", "there is no quorum", |view| view["health"]["level"] == "unavailable");
    assert_eq!(page.prompt("PING"), "PONG");
    let events = page.get("events");
    let texts = column(&events["events"], "/text");
    assert_eq!(texts.iter().filter(|text| text.to_string().contains("slowlog")).count(), 1);
    assert!(texts.contains(&json!("The users changed")), "{events}");
    assert!(!events.to_string().contains("opensesame"), "{events}");
}

#[test]
fn browser_pages_through_keys_and_values() {
    let cluster = Cluster::start_in_memory_with(
        "tables:
  - { index: 2, name: carts, mode: eventual, replicas: 3, durability: none }
  - { index: 4, mode: eventual, replicas: 3, durability: none, conflict: merge }
",
    );
    let (page, mut client) = (Page::open(&cluster, 2), cluster.connect(2));
    let commands = (0..700).flat_map(|n| {
        [
            format!("SET n:{n} {n}"),
            format!("HSET hash f{n} v"),
            format!("SADD set m{n}"),
            format!("RPUSH list e{n}"),
            format!("ZADD zset {n}.5 m{n}"),
            format!("XADD stream 1-{} f v", n + 1),
        ]
    });
    client.pipeline(&commands.collect::<Vec<_>>());

    assert!(page.pages("keys?prefix=n:", "keys").len() > 1);
    assert_eq!(page.keys("prefix=n:").len(), 700);
    assert_eq!(page.keys("prefix=n:69").len(), 11);
    assert!(page.keys("prefix=n*").is_empty());
    for (key, last) in [
        ("hash", None),
        ("set", None),
        ("list", Some(["699", "e699"].as_slice())),
        ("zset", Some(&["m699", "699.5"])),
        ("stream", Some(&["1-700", "f", "v"])),
    ] {
        let first = page.get(&format!("key?key={key}"));
        assert_eq!((&first["type"], &first["length"]), (&json!(key), &json!(700)));
        let pages = page.pages(&format!("key?key={key}"), "rows");
        let rows: BTreeSet<String> = pages.concat().iter().map(Value::to_string).collect();
        assert!(pages.len() > 1 && rows.len() == 700, "{key}: {} rows", rows.len());
        if let Some(last) = last {
            assert_eq!(column(&pages.concat()[699], "/text"), last);
        }
    }
    let job = "j".repeat(100_000);
    client.pipeline(&vec![format!("RPUSH jobs {job}"); 50]);
    let jobs = page.pages("key?key=jobs", "rows").concat();
    assert_eq!(column(&jobs.into(), "/1/truncated"), [true; 50]);
    // The average size hides that the first 100 elements exceed the limit.
    client.pipeline(&[format!("RPUSH jobs {}", "j ".repeat(20_000).trim())]);
    assert_eq!(page.get("key?key=jobs")["rows"][0][1]["truncated"], true);
    client.call("SELECT 1");
    let names = (0..100).map(|n| format!("SET {{a}}{n}{} 1", &job[..60_000]));
    client.pipeline(&names.collect::<Vec<_>>());
    client.call("SELECT 0");
    assert_eq!(page.keys("table=1").len(), 100);
    // The first page would end within a character.
    let long = "a".to_owned() + &"é".repeat(40_000);
    client.query(&["SET", "long", &long]).expect("OK");
    let parts = column(&page.pages("key?key=long", "rows").concat().into(), "/0/text");
    assert_eq!(parts.len(), 2);
    assert!(parts.iter().filter_map(Value::as_str).collect::<String>() == long);

    assert_eq!(page.prompt(r#"SET "<b>\xff\x00&=" "\x01" EX 1000"#), "OK");
    let listed = &page.pages("keys?prefix=%3Cb%3E%FF", "keys").concat()[0];
    assert_eq!(listed["key"]["text"], r"<b>\xff\x00&=");
    assert!(listed["ttl_ms"].as_u64() > Some(0) && listed["bytes"].as_u64() > Some(0), "{listed}");
    let shown = page.get(&format!("key?key={}", listed["key"]["id"].as_str().expect("an id")));
    assert_eq!(shown["rows"][0][0]["text"], r"\x01");
    for (path, status) in [("key?key=none", 404), ("keys?table=16", 404), ("keys?cursor=x", 400)] {
        assert_eq!(page.status(path), status, "{path}");
    }

    client.call("SELECT 2");
    for value in ["milk", "bread"] {
        client.query(&["V.SET", "cart", "", value]).expect("OK");
    }
    assert_eq!(page.keys("table=carts"), ["cart"]);
    let cart = page.get("key?table=carts&key=cart");
    assert_eq!((&cart["type"], &cart["length"]), (&json!("siblings"), &json!(2)));
    client.pipeline(&["SELECT 4", "INCR likes", "HSET votes a 1", "SADD tags a"].map(String::from));
    for (key, cells) in [("likes", ["1"].as_slice()), ("votes", &["a", "1"]), ("tags", &["a"])] {
        assert_eq!(column(&page.get(&format!("key?table=4&key={key}"))["rows"][0], "/text"), cells);
    }
    let partitions = page.wait("partitions", "all replicas have reported", |view| {
        column(&view["partitions"], "/state").iter().all(|state| state == "healthy")
    });
    assert_eq!(
        column(&partitions["partitions"][usize::from(PARTITIONS)]["replicas"], "/role"),
        ["replica"; 3]
    );

    assert_eq!(page.prompt("MGET n:1 n:2"), "1) \"1\"\n2) \"2\"");
    assert_eq!(page.prompt("EVAL 'return redis.call(\"GET\", KEYS[1])' 1 n:3"), "\"3\"");
    assert_eq!(page.prompt("BLPOP none 0.01"), "(nil)");
    for line in ["MULTI", "SELECT 1", "SUBSCRIBE a", "MONITOR", "BLPOP none 0", "CLIENT REPLY OFF"]
    {
        assert!(page.prompt(line).starts_with("(error) ERR the console does not run"), "{line}");
    }
    assert!(page.prompt("GET \"a").contains("unbalanced quotes"));
    assert_eq!(page.prompt("SETRANGE large 5000000 x"), "(integer) 5000001");
    assert!(page.prompt("GET large").contains("exceeds the console's limit"));
    let reply = page.send("POST", "command", r#"{"line":"GETRANGE large 0 300000"}"#).json();
    assert_eq!(reply["truncated"], true);
    eventually("the console's Sessions have ended", TIMEOUT, || {
        (!client.call("CLIENT LIST").contains("name=console")).then_some(())
    });

    // This cluster has no password, so only these checks stop a page on another site.
    let port = cluster.ports(2).http;
    let flush = br#"{"line":"FLUSHALL"}"#;
    assert_eq!(request(port, "POST", "/api/command", &[], flush).status, 403);
    assert_eq!(request(port, "GET", "/api/keys", &[], b"").status, 403);
    let preflight = request(port, "OPTIONS", "/api/command", &[("origin", "http://a.test")], b"");
    assert_eq!((preflight.status, preflight.header("access-control-allow-origin")), (403, ""));
    let rebound = [CONSOLE, ("host", "a.test"), ("user-agent", "Mozilla/5.0")];
    assert_eq!(request(port, "POST", "/api/command", &rebound, flush).status, 403);
    for path in ["/api/overview", "/api/keys", "/status", "/metrics", "/get?key=n:1"] {
        assert_eq!(request(port, "GET", path, &rebound, b"").status, 403, "{path}");
    }
    let prefetch = [("sec-fetch-site", "none"), ("sec-purpose", "prefetch")];
    assert_eq!(request(port, "GET", "/put?key=n:1&value=x", &prefetch, b"").status, 403);
    for path in ["/", "/get?key=n:1", "/none"] {
        let reply = request(port, "GET", path, &[], b"");
        assert!(reply.header("content-security-policy").starts_with("default-src 'none';"));
        assert_eq!(reply.header("cross-origin-resource-policy"), "same-origin");
        assert_eq!(reply.header("x-content-type-options"), "nosniff");
    }
    assert_eq!(page.prompt("GET n:1"), "\"1\"");
}

#[test]
fn console_applies_the_rules_of_its_user() {
    let mut cluster = Cluster::new(1);
    let token = "a-token-that-is-long-enough-to-be-accepted";
    let file = cluster.write("token", token);
    let text = cluster.yaml(cluster.name(), 4).replace("replicas: 3", "replicas: 1");
    cluster.write("cluster.yaml", &format!("{text}http_token: {{ file: {file:?} }}\n"));
    cluster.start_all();
    let mut client = cluster.connect(1);
    for line in [
        "MSET shop:1 a secret:1 b drop:1 c",
        "ACL SETUSER shop on >pw ~shop:* %W~drop:* +@all -info -acl",
        "ACL SETUSER admin on >pw ~* +@all",
        "ACL SETUSER watcher on >pw +info",
        "CONFIG SET slowlog-max-len 77",
    ] {
        assert_eq!(client.call(line), "OK", "{line}");
    }
    let open = || Page::open_with(&cluster, token);
    assert_eq!(request(cluster.ports(1).http, "GET", "/", &[], b"").status, 200);
    for page in [Page { authorization: String::new(), ..open() }, open().logged_in("shop", "no")] {
        let reply = page.send("GET", "session", "");
        // `Basic` would make the browser show its own dialog, and cache the password.
        assert_eq!((reply.status, reply.header("www-authenticate")), (401, "Bearer"));
    }

    let ticket = open().logged_in("watcher", "pw").get("session")["ticket"].take();
    let reloaded = Page { authorization: format!("Ticket {}", ticket.as_str().unwrap()), ..open() };
    assert_eq!(reloaded.get("session")["ticket"], Value::Null, "a ticket does not renew itself");
    for state in ["off", "on"] {
        assert_eq!(client.call(&format!("ACL SETUSER watcher {state}")), "OK");
        assert_eq!(reloaded.status("session"), 401, "after the user is switched {state}");
    }
    eventually("the refused ticket is audited", TIMEOUT, || {
        let records = client.call("CLUSTER AUDIT");
        records.replace('\\', "").contains(r#""user":"watcher""#).then_some(())
    });

    let shop = open().logged_in("shop", "pw");
    assert_eq!(
        shop.get("session")["may"],
        json!({ "monitor": false, "browse": true, "audit": true })
    );
    for path in ["overview", "series", "partitions", "events", "key?key=secret:1", "key?key=drop:1"]
    {
        assert_eq!(shop.status(path), 403, "{path}");
    }
    assert_eq!(shop.status("key?key=secret:none"), 403);
    assert_eq!(shop.keys("prefix="), ["shop:1"]);
    assert_eq!(shop.prompt("GET shop:1"), "\"a\"");
    for line in [
        "GET secret:1",
        "KEYS *",
        "SCAN 0",
        "RANDOMKEY",
        "SLOWLOG GET",
        "FUNCTION STATS",
        "PUBSUB CHANNELS",
        "INFO",
    ] {
        assert!(shop.prompt(line).starts_with("(error) NOPERM"), "{line}");
    }

    let watcher = open().logged_in("watcher", "pw");
    watcher.wait_for_event("The setting slowlog-max-len changed");
    assert_eq!((watcher.status("overview"), watcher.status("keys")), (200, 403));
    assert_eq!(client.call("ACL DELUSER watcher"), "1");
    assert_eq!(watcher.status("overview"), 401);

    let mut wait_for_sessions = |count: usize| {
        eventually("the console has the expected Sessions", TIMEOUT, || {
            (client.call("CLIENT LIST").matches("name=console").count() == count).then_some(())
        });
    };
    // A command that has not started is dropped with its request.
    let admin = open().logged_in("admin", "pw");
    assert_eq!(admin.prompt("CLIENT PAUSE 3600000 WRITE"), "OK");
    wait_for_sessions(0);
    // The user's requests cannot occupy the Sessions that the administrator needs.
    let requests = [(); 12].map(|()| begin_prompt(&cluster, &shop, "INCR shop:count"));
    wait_for_sessions(6);
    assert_eq!(admin.prompt("PING"), "PONG");
    drop(requests);
    wait_for_sessions(0);
    assert_eq!(admin.prompt("CLIENT UNPAUSE"), "OK");
    assert_eq!(shop.prompt("GET shop:count"), "(nil)");

    let bearer = open();
    assert_eq!(bearer.keys("prefix=").len(), 3);
    assert_eq!((bearer.status("overview"), &*bearer.prompt("SET a 1")), (200, "OK"));
    for line in [
        "ACL SETUSER mine on nopass +@all",
        "CONFIG GET *",
        "FLUSHALL",
        "SHUTDOWN",
        "FUNCTION LOAD REPLACE code",
        "FUNCTION FLUSH",
    ] {
        assert!(bearer.prompt(line).starts_with("(error) NOPERM"), "{line}");
    }
}

#[test]
fn indexes_are_listed_with_their_size_and_progress() {
    let cluster = Cluster::start_in_memory();
    let (page, mut client) = (Page::open(&cluster, 2), cluster.connect(2));
    assert_eq!(page.get("indexes")["indexes"], json!([]));
    client.pipeline(
        &[
            "HSET a n 1",
            "HSET b n text",
            "FT.CREATE numbers SCHEMA n NUMERIC",
            "FT.SEARCH numbers *",
        ]
        .map(String::from),
    );
    let index = &page.get("indexes?table=0")["indexes"][0];
    assert_eq!(index["name"]["text"], "numbers");
    assert_eq!([&index["documents"], &index["failures"], &index["progress"]], [&json!(1.0); 3]);
    assert!(index["bytes"].as_f64().unwrap() > 0.0);
    let (_, metrics) = crate::harness::http(cluster.ports(2).http, "/metrics").unwrap();
    assert!(metrics.lines().any(|line| line.starts_with("quorate_commands_total")
        && line.contains("search")
        && !line.ends_with(" 0")));
}
