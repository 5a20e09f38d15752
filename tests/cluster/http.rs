//! Tests of the HTTP key-value API. Responses are also validated against `/openapi.json`.

use crate::harness::{Cluster, TIMEOUT, dial, eventually, read_to_end};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};

/// The test tables. Tables 2 and 4 are eventual, so every node accepts their writes.
const TABLES: &str = "tables:
  - { index: 2, name: carts, mode: eventual, replicas: 3, durability: none }
  - { index: 3, name: pages }
  - { index: 4, name: likes, mode: eventual, replicas: 3, durability: none, conflict: merge }
http_table: pages
limits: { value: 1MiB }
";

const CONTEXT: &str = "quorate-context";

/// An HTTP response.
#[derive(Debug)]
pub struct HttpReply {
    pub status: u16,
    /// The headers, keyed by lower-case name.
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl HttpReply {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("text")
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

/// Sends one request on a new connection and returns the response.
pub fn request(
    port: u16,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpReply {
    let mut stream = dial(port);
    let mut head = format!("{method} {path} HTTP/1.1\r\nconnection: close\r\n");
    if !headers.iter().any(|(name, _)| *name == "host") {
        head += "host: localhost\r\n";
    }
    head += &format!("content-length: {}\r\n", body.len());
    headers.iter().for_each(|(name, value)| head += &format!("{name}: {value}\r\n"));
    stream.write_all(format!("{head}\r\n").as_bytes()).expect("the request head is sent");
    // The server may respond and close before it has read the whole body.
    let _ = stream.write_all(body);
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes);
    parse_response(&bytes)
}

fn parse_response(bytes: &[u8]) -> HttpReply {
    let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").expect("a head");
    let head = std::str::from_utf8(&bytes[..end]).expect("text");
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).expect("a status");
    let header = |line: &str| {
        let (name, value) = line.split_once(':').expect("a header");
        (name.to_ascii_lowercase(), value.trim().to_owned())
    };
    HttpReply {
        status: status.parse().expect("a number"),
        headers: lines.map(header).collect(),
        body: bytes[end + 4..].to_vec(),
    }
}

/// A client for a server's HTTP API, with the server's OpenAPI document.
pub struct Api {
    port: u16,
    pub description: Value,
}

impl Api {
    fn of(cluster: &Cluster, node: u16) -> Api {
        Api::at(cluster.ports(node).http)
    }

    pub fn at(port: u16) -> Api {
        Api::with(port, &[])
    }

    /// Returns the client, and uses these headers to fetch the document.
    pub fn with(port: u16, headers: &[(&str, &str)]) -> Api {
        let description = request(port, "GET", "/openapi.json", headers, b"").json();
        Api { port, description }
    }

    /// Sends a request and asserts that the response conforms to the OpenAPI document.
    #[track_caller]
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> HttpReply {
        let answer = request(self.port, method, path, headers, body);
        let path = path.split('?').next().unwrap_or_default();
        let paths = self.description["paths"].as_object().expect("paths");
        let (_, item) = paths.iter().find(|(form, _)| fits(form, path)).expect("a path");
        let responses = &item[method.to_ascii_lowercase()]["responses"];
        let response = self.resolve(&responses[answer.status.to_string()]);
        assert!(response.is_object(), "{method} {path}: undocumented response: {answer:?}");
        let Some(contents) = response["content"].as_object() else {
            assert!(answer.body.is_empty(), "{method} {path}: undocumented body: {answer:?}");
            return answer;
        };
        let kind = answer.header("content-type").split(';').next().unwrap_or_default();
        let content = contents.get(kind);
        let content = content.unwrap_or_else(|| panic!("{method} {path}: {kind}: {answer:?}"));
        if kind == "application/json" {
            let wrong = self.mismatch(&content["schema"], &answer.json());
            assert_eq!(wrong, None, "{method} {path}");
        }
        answer
    }

    fn get(&self, path: &str) -> HttpReply {
        self.send("GET", path, &[], b"")
    }

    #[track_caller]
    fn put(&self, path: &str, value: &str) {
        assert_eq!(self.send("PUT", path, &[], value.as_bytes()).status, 204);
    }

    /// Returns the target of a `$ref`, or `value` itself if it is not a reference.
    fn resolve<'a>(&'a self, value: &'a Value) -> &'a Value {
        match value["$ref"].as_str().and_then(|reference| reference.strip_prefix('#')) {
            Some(place) => self.description.pointer(place).expect("the target of the reference"),
            None => value,
        }
    }

    /// Validates `value` against `schema` and returns a description of the first mismatch. Supports
    /// only the schema keywords that the documents use.
    fn mismatch(&self, schema: &Value, value: &Value) -> Option<String> {
        let schema = self.resolve(schema);
        if let Some(any) = schema["anyOf"].as_array() {
            let fits = any.iter().any(|one| self.mismatch(one, value).is_none());
            return (!fits).then(|| format!("{value} is none of {any:?}"));
        }
        let is = |kind: &Value| match kind.as_str().expect("a type") {
            "object" => value.is_object(),
            "array" => value.is_array(),
            "string" => value.is_string(),
            "integer" => value.is_u64() || value.is_i64(),
            "number" => value.is_number(),
            "boolean" => value.is_boolean(),
            "null" => value.is_null(),
            other => panic!("no type {other}"),
        };
        let kinds = schema["type"].as_array().cloned();
        if !kinds.unwrap_or_else(|| vec![schema["type"].clone()]).iter().any(is) {
            return Some(format!("{value} is not of type {}", schema["type"]));
        }
        if schema["enum"].as_array().is_some_and(|words| !words.contains(value)) {
            return Some(format!("{value} is not in {}", schema["enum"]));
        }
        let mut required =
            schema["required"].as_array().filter(|_| !value.is_null()).into_iter().flatten();
        if let Some(name) = required.find(|name| value.get(name.as_str().expect("text")).is_none())
        {
            return Some(format!("{value} has no {name}"));
        }
        if let (Some(fields), Some(known)) = (value.as_object(), schema["properties"].as_object()) {
            return fields.iter().find_map(|(name, value)| match known.get(name) {
                Some(schema) => self.mismatch(schema, value),
                None => Some(format!("{name} is not in the schema")),
            });
        }
        let mut elements = value.as_array().filter(|_| schema["items"].is_object())?.iter();
        elements.find_map(|element| self.mismatch(&schema["items"], element))
    }
}

/// Returns whether `path` matches the OpenAPI path template `form`.
pub fn fits(form: &str, path: &str) -> bool {
    let (form, path): (Vec<_>, Vec<_>) = (form.split('/').collect(), path.split('/').collect());
    let fits = |(form, path): (&&str, &&str)| form == path || form.starts_with('{');
    form.len() == path.len() && form.iter().zip(&path).all(fits)
}

#[test]
fn routes_match_the_openapi_document() {
    let cluster = Cluster::start_in_memory_with(TABLES);
    let api = Api::of(&cluster, 2);
    assert_eq!(api.get("/put?key=user:7&value=Ada").status, 200);
    api.put("/tables/0/keys/user:7", "Ada");
    let (mut requests, console) = (0, ("quorate-console", "1"));
    for (form, item) in api.description["paths"].as_object().expect("paths") {
        let mut example = form.clone();
        for parameter in item["parameters"].as_array().into_iter().flatten() {
            let parameter = api.resolve(parameter);
            let name = format!("{{{}}}", parameter["name"].as_str().expect("a name"));
            example = example.replace(&name, parameter["example"].as_str().expect("an example"));
        }
        // Write first and delete last, so that the GET finds a value.
        let methods = ["put", "post", "get", "delete"];
        let described = methods.into_iter().filter(|method| item[method].is_object());
        for method in described.clone() {
            let operation = &item[method];
            let mut path = example.clone();
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let parameter = api.resolve(parameter);
                if parameter["in"] == "query" && !parameter["example"].is_null() {
                    let sign = if path.contains('?') { '&' } else { '?' };
                    let value = parameter["example"].to_string().replace('"', "");
                    path += &format!("{sign}{}={value}", parameter["name"].as_str().expect("text"));
                }
            }
            let contents = operation["requestBody"]["content"].as_object();
            let (kind, body) = contents.and_then(|contents| contents.iter().next()).unzip();
            let body = body.map_or(String::new(), |body| match &body["example"] {
                Value::String(text) => text.clone(),
                json => json.to_string(),
            });
            let kind = kind.map(|kind| ("content-type", kind.as_str()));
            let headers: Vec<_> = kind.into_iter().chain([console]).collect();
            let method = method.to_ascii_uppercase();
            let answer = api.send(&method, &path, headers.as_slice(), body.as_bytes());
            assert!((200..300).contains(&answer.status), "{method} {path}: {answer:?}");
            requests += 1;
        }
        let refused = request(api.port, "PATCH", &example, &[console], b"");
        assert_eq!(refused.status, 405, "{example}: {refused:?}");
        let mut allowed: BTreeSet<String> = described.map(str::to_ascii_uppercase).collect();
        if allowed.contains("GET") {
            allowed.insert("HEAD".to_owned());
        }
        let listed = refused.header("allow").split(',').map(|method| method.trim().to_owned());
        assert_eq!(listed.collect::<BTreeSet<_>>(), allowed, "{example}");
    }
    assert!(requests >= 10, "{requests} requests");
    assert_eq!(request(api.port, "GET", "/tables", &[], b"").status, 404);
}

#[test]
fn strong_table_has_one_value_per_key() {
    let cluster = Cluster::start_in_memory_with(TABLES);
    let (one, three) = (Api::of(&cluster, 1), Api::of(&cluster, 3));
    let mut client = cluster.connect(2);
    // Test a key on each node.
    for key in cluster.keys_everywhere("web", 1) {
        let path = format!("/tables/0/keys/{key}");
        assert_eq!(one.get(&path).status, 404);
        one.put(&path, "Ada");
        let answer = three.get(&path);
        assert_eq!((answer.status, answer.text()), (200, "Ada"));
        assert_eq!(answer.header(CONTEXT), "");
        assert_eq!(client.call(&format!("GET {key}")), "\"Ada\"");
        assert_eq!(three.send("DELETE", &path, &[], b"").status, 204);
        assert_eq!(three.send("DELETE", &path, &[], b"").status, 204);
        assert_eq!(one.get(&path).status, 404);
    }

    one.put("/tables/pages/keys/brief?ttl=100", "");
    assert_eq!(client.call("SELECT 3"), "OK");
    assert_eq!(client.call("TTL brief"), "100");
    assert_eq!(one.get("/tables/3/keys/brief").body, b"");

    // Keys and values can contain arbitrary bytes.
    let value: Vec<u8> = (0..=255).collect();
    let path = "/tables/0/keys/a%2Fb%00%ff%20+%25";
    assert_eq!(one.send("PUT", path, &[], &value).status, 204);
    assert_eq!(three.get(path).body, value);
    assert_eq!(client.call("SELECT 0"), "OK");
    assert_eq!(client.call("KEYS a*"), r#"["a/b\x00\xff +%"]"#);

    // `/get` and `/put` are the two endpoints for use from a browser's address bar.
    assert_eq!(one.get("/get?key=greeting").status, 404);
    assert_eq!(one.get("/put?key=greeting&value=good+day%21").text(), "OK");
    assert_eq!(three.get("/get?key=greeting").text(), "good day!");
    assert_eq!(three.send("POST", "/put?key=greeting&value=hi", &[], b"").text(), "OK");
    assert_eq!(one.get("/tables/pages/keys/greeting").text(), "hi");
    assert_eq!(three.send("POST", "/put?key=greeting", &[], b"value=h%C3%A9").text(), "OK");
    assert_eq!(one.get("/get?key=greeting").text(), "h\u{e9}");
}

#[test]
fn concurrent_siblings_are_all_returned_and_replaced() {
    let cluster = Cluster::start_in_memory_with(TABLES);
    let api = Api::of(&cluster, 1);
    let path = "/tables/carts/keys/7";
    // A write with an empty context replaces no value.
    for value in ["milk", "bread"] {
        let answer = api.send("PUT", path, &[(CONTEXT, "")], value.as_bytes());
        assert_eq!(answer.status, 204, "{answer:?}");
    }
    let both = api.get(path);
    assert_eq!(both.status, 300);
    let (context, json) = (both.header(CONTEXT), both.json());
    assert_eq!(json["context"], context);
    let values = json["values"].as_array().expect("values").iter();
    let values: BTreeSet<String> = values.map(Value::to_string).collect();
    let expected = [("milk", "bWlsaw=="), ("bread", "YnJlYWQ=")];
    let expected = expected.map(|(text, base64)| json!({ "base64": base64, "text": text }));
    assert_eq!(values, expected.iter().map(Value::to_string).collect());

    let parts = api.send("GET", path, &[("accept", "multipart/mixed")], b"");
    let boundary = parts.header("content-type").split("boundary=").nth(1).expect("a boundary");
    let parts: Vec<&str> = parts.text().split(&format!("--{boundary}")).collect();
    assert_eq!((parts.len(), parts[0], parts[3]), (4, "", "--\r\n"));
    let values = parts[1..3].iter().map(|part| part.split("\r\n\r\n").nth(1).expect("a body"));
    assert_eq!(values.collect::<BTreeSet<_>>(), BTreeSet::from(["bread\r\n", "milk\r\n"]));

    // A sibling that the context does not cover is kept.
    assert_eq!(api.send("PUT", path, &[(CONTEXT, "")], b"eggs").status, 204);
    assert_eq!(api.send("PUT", path, &[(CONTEXT, context)], b"milk, bread").status, 204);
    assert_eq!(api.get(path).json()["values"].as_array().map(Vec::len), Some(2));
    let context = api.get(path).header(CONTEXT).to_owned();
    assert_eq!(api.send("DELETE", path, &[(CONTEXT, &context)], b"").status, 204);
    let gone = api.get(path);
    assert_eq!(gone.status, 404);
    assert_ne!(gone.header(CONTEXT), "", "a deleted key has a context");

    // Writes and reads can specify a quorum.
    let answer = api.send("PUT", &format!("{path}?write=3"), &[(CONTEXT, "")], b"tea");
    assert_eq!(answer.status, 204, "{answer:?}");
    assert_eq!(api.get(&format!("{path}?read=3")).text(), "tea");

    // A CRDT has a single merged value.
    api.put("/tables/likes/keys/7", "5");
    let mut client = cluster.connect(1);
    assert_eq!((client.call("SELECT 4"), client.call("INCR 7")), ("OK".into(), "6".into()));
    assert_eq!(api.get("/tables/likes/keys/7").text(), "6");

    // A write without a context is an ordinary write, and is replicated to every node.
    api.put(path, "jam");
    for id in cluster.ids() {
        let api = Api::of(&cluster, id);
        eventually("every replica has the value", TIMEOUT, || {
            let answer = api.get(path);
            (answer.status == 200 && answer.text() == "jam").then_some(())
        });
    }
}

/// An error case: the expected status, the method, path and headers, and a substring of the
/// expected error.
type ErrorCase<'a> = (u16, &'a str, &'a str, &'a [(&'a str, &'a str)], &'a str);

#[test]
fn invalid_requests_get_descriptive_errors() {
    let cluster = Cluster::start_in_memory_with(TABLES);
    let api = Api::of(&cluster, 1);
    let mut client = cluster.connect(1);
    assert_eq!(client.call("RPUSH list a"), "1");
    let cases: [ErrorCase<'_>; 22] = [
        (409, "GET", "/tables/0/keys/list", &[], "WRONGTYPE"),
        (404, "GET", "/tables/cart/keys/x", &[], "tables are 0 to 15, carts, pages, likes"),
        (404, "PUT", "/tables/16/keys/x", &[], "unknown table"),
        (404, "DELETE", "/tables/+1/keys/x", &[], "unknown table"),
        (400, "GET", "/tables/0/keys/50%", &[], "%25"),
        (400, "GET", "/tables/0/keys/x?ttl=1", &[], "unknown parameter"),
        (400, "PUT", "/tables/0/keys/x?tll=1", &[], "try ttl"),
        (400, "PUT", "/tables/0/keys/x?ttl=soon", &[], "invalid ttl"),
        (400, "PUT", "/tables/0/keys/x?ttl=0", &[], "at least 1"),
        (400, "PUT", "/tables/0/keys/x", &[(CONTEXT, "00")], "one value per key"),
        (400, "DELETE", "/tables/likes/keys/x", &[(CONTEXT, "")], "one value per key"),
        (400, "PUT", "/tables/carts/keys/x", &[(CONTEXT, "00")], "invalid context"),
        (400, "DELETE", "/tables/carts/keys/x", &[(CONTEXT, "zz")], "invalid context"),
        (400, "PUT", "/tables/carts/keys/x?ttl=1", &[(CONTEXT, "")], "ttl"),
        (400, "GET", "/tables/0/keys/x?read=2", &[], "one value per key"),
        (400, "GET", "/tables/carts/keys/x?read=4", &[], "replica count"),
        (400, "PUT", "/tables/carts/keys/x?write=2", &[], "write parameter requires"),
        (400, "GET", "/get", &[], "/get?key=K"),
        (
            403,
            "GET",
            "/put?key=k&value=v",
            &[("sec-fetch-site", "cross-site")],
            "cross-site writes",
        ),
        (403, "POST", "/put?key=k&value=v", &[("origin", "http://other")], "cross-site writes"),
        (
            403,
            "GET",
            "/put?key=k&value=v",
            &[("referer", "http://x/localhost")],
            "cross-site writes",
        ),
        (400, "POST", "/put?key=k", &[], "/put?key=K&value=V"),
    ];
    for (status, method, path, headers, reason) in cases {
        let answer = api.send(method, path, headers, b"");
        assert_eq!(answer.status, status, "{method} {path}: {answer:?}");
        let error = answer.json()["error"].as_str().expect("text").to_owned();
        assert!(error.contains(reason), "{method} {path}: {error}");
    }
    let own = [("sec-fetch-site", "none"), ("referer", "http://localhost/page")];
    for header in own {
        assert_eq!(api.send("GET", "/put?key=k&value=v", &[header], b"").status, 200);
    }
    let long = format!("/tables/0/keys/{}", "k".repeat(65_000));
    api.put(&long, "the longest path");

    assert_eq!(client.call("CONFIG SET maxmemory 1"), "OK");
    let key = cluster.key_on(1, "full");
    assert_eq!(api.send("PUT", &format!("/tables/0/keys/{key}"), &[], b"x").status, 507);
    assert_eq!(api.get(&format!("/tables/0/keys/{key}")).status, 404);
}

#[test]
fn oversized_value_is_rejected_without_buffering() {
    let mut cluster = Cluster::start_in_memory_with(TABLES);
    let api = Api::of(&cluster, 1);
    let path = "/tables/0/keys/long";
    assert_eq!(api.send("PUT", path, &[], &vec![b'x'; 1 << 20]).status, 204);
    let before = cluster.process(1).peak_memory();

    // A body with an oversized `content-length` is rejected before it is sent.
    let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\n");
    let mut stream = dial(api.port);
    let length = "content-length: 1000000000000\r\nconnection: close\r\n\r\n";
    stream.write_all(format!("{head}{length}").as_bytes()).expect("the request head is sent");
    let answer = read_to_end(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");

    // A chunked body is rejected as soon as it exceeds the limit.
    let mut stream = dial(api.port);
    let chunked = "transfer-encoding: chunked\r\n\r\n";
    stream.write_all(format!("{head}{chunked}").as_bytes()).expect("the request head is sent");
    let chunk = [b"100000\r\n".to_vec(), vec![b'x'; 1 << 20], b"\r\n".to_vec()].concat();
    let taken = (0..1000).take_while(|_| stream.write_all(&chunk).is_ok()).count();
    assert!(taken < 100, "{taken} MiB were accepted");

    let grown = cluster.process(1).peak_memory().saturating_sub(before);
    assert!(grown < 16 << 20, "{grown} bytes");
    assert_eq!(api.get(path).body.len(), 1 << 20, "the old value is still there");
}

/// HTTP requests are counted, paused and rejected like any other client command.
#[test]
fn http_request_is_treated_as_a_client_command() {
    let more = TABLES.replace("value: 1MiB", "value: 1MiB, failover_wait: 200ms");
    let mut cluster = Cluster::start_in_memory_with(&more);
    let api = Api::of(&cluster, 1);
    let mut client = cluster.connect(1);
    api.put("/tables/0/keys/x?ttl=9", "1");
    let counted = client.call("INFO commandstats");
    assert!(counted.contains("cmdstat_setex:calls=1,"), "{counted}");

    assert_eq!(client.call("CLIENT PAUSE 60000 WRITE"), "OK");
    let path = "/tables/0/keys/paused";
    assert_eq!(api.get(path).status, 404, "reads are still served");
    std::thread::scope(|scope| {
        let put = scope.spawn(|| api.put(path, "late"));
        eventually("the write is paused", TIMEOUT, || {
            client.call("INFO clients").contains("blocked_clients:1").then_some(())
        });
        assert_eq!(api.get(path).status, 404);
        assert_eq!(client.call("CLIENT UNPAUSE"), "OK");
        put.join().expect("the write resumes");
    });
    assert_eq!(api.get(path).text(), "late");

    let (here, away) = (cluster.key_on(1, "here"), cluster.key_on(2, "away"));
    cluster.kill(2);
    api.put(&format!("/tables/0/keys/{here}"), "1");
    for method in ["GET", "PUT", "DELETE"] {
        let answer = api.send(method, &format!("/tables/0/keys/{away}"), &[], b"");
        assert_eq!(answer.status, 503, "{method}: {answer:?}");
    }
    api.put("/tables/carts/keys/1", "on two sides of anything");
}
