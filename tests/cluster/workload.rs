//! The data of the console's Workload view, collected from three real nodes.

use crate::harness::{Cluster, TIMEOUT, dial, eventually, read_to_end};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value as Json, json};
use std::io::Write;

const EVENTUAL: &str = "tables:\n  - { index: 2, mode: eventual, replicas: 3, durability: none }\n";

/// Returns the view that node 1 shows to a user whose password is `pw`.
fn view(cluster: &Cluster, user: &str) -> Json {
    let (mut stream, login) = (dial(cluster.ports(1).http), format!("{user}:pw"));
    let request = format!(
        "GET /api/workload HTTP/1.1\r\nHost: localhost\r\nQuorate-Console: 1\r\n\
         Authorization: Basic {}\r\nConnection: close\r\n\r\n",
        BASE64_STANDARD.encode(login)
    );
    stream.write_all(request.as_bytes()).unwrap();
    let response = read_to_end(&mut stream);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

fn rows<'a>(view: &'a Json, panel: &str) -> &'a [Json] {
    view[panel]["rows"].as_array().unwrap_or_else(|| panic!("no rows in {panel}: {view}"))
}

fn keys<'a>(view: &'a Json, panel: &str) -> Vec<&'a str> {
    rows(view, panel).iter().map(|row| row["key"]["text"].as_str().unwrap()).collect()
}

fn start() -> Cluster {
    let cluster = Cluster::start_in_memory_with(EVENTUAL);
    assert_eq!(cluster.connect(1).call("ACL SETUSER admin on >pw ~* +@all"), "OK");
    cluster
}

#[test]
fn hot_keys_cover_all_kinds_of_commands_and_find_the_top_of_a_zipf_distribution() {
    let mut cluster = start();
    let mut clients: Vec<_> = cluster.ids().map(|id| cluster.connect(id)).collect();
    let (near, far) = (cluster.key_on(1, "multi"), cluster.key_on(2, "multi"));
    let (from, to) = (cluster.key_on(1, "from"), cluster.key_on(3, "to"));
    let lines = format!(
        "GET read;SET written 1;MGET {near} {far};SET {from} 1;RENAME {from} {to};\
         MULTI;INCR queued;EXEC;EVAL return(1) 1 declared;MULTI;EVAL return(1) 1 both;EXEC;\
         RPUSH list 1;BLPOP blocking list 0;SELECT 2;GET eventual;SELECT 0"
    );
    let lines: Vec<String> = lines.split(';').map(str::to_owned).collect();
    let expected =
        ["read", "written", &near, &far, &to, "queued", "declared", "both", "blocking", "eventual"];
    let found = eventually("every kind of command is sampled", TIMEOUT, || {
        clients[2].pipeline(&lines);
        let view = view(&cluster, "admin");
        let has_gets = |row: &Json| row["name"] == "get" && row["per_second"].as_f64() > Some(0.0);
        let is_complete = expected.iter().all(|key| keys(&view, "hot_keys").contains(key));
        (is_complete && rows(&view, "commands").iter().any(has_gets)).then_some(view)
    });
    let row = |key: &str| rows(&found, "hot_keys").iter().find(|row| row["key"]["text"] == key);
    assert_eq!(row("read").unwrap()["write_share"], 0.0);
    assert_eq!(row("written").unwrap()["write_share"], 1.0);
    assert_eq!(row("eventual").unwrap()["table"], 2);

    let mut ends = vec![1.0];
    (2..=1000).for_each(|rank| ends.push(ends[ends.len() - 1] + f64::from(rank).powf(-0.99)));
    let (mut rng, mut rounds) = (fastrand::Rng::with_seed(7), 0);
    eventually("8 of the 10 hottest keys are found", TIMEOUT, || {
        for client in &mut clients {
            let command = |number| {
                let point = rng.f64() * ends[999];
                let key = ends.partition_point(|end| *end < point);
                if number % 4 == 0 { format!("SET {key} 1") } else { format!("GET {key}") }
            };
            client.pipeline(&(0..1000).map(command).collect::<Vec<_>>());
        }
        rounds += 1;
        let view = view(&cluster, "admin");
        let top = keys(&view, "hot_keys");
        let hits = top.iter().take(10).filter(|key| key.len() == 1).count();
        (rounds >= 4 && hits >= 8 && top[0] == "0").then_some(())
    });

    cluster.kill(3);
    eventually("the view names the missing node", TIMEOUT, || {
        (view(&cluster, "admin")["missing"] == json!([3])).then_some(())
    });
}

#[test]
fn panels_span_all_nodes_and_show_only_permitted_keys() {
    let cluster = start();
    let mut client = cluster.connect(2);
    // The pattern `*-ok` matches the first 128 bytes of the long key, but not its whole name.
    let long = format!("{}-ok-secret", "secret".repeat(21).split_at(125).0);
    let (open, secret) = (cluster.key_on(3, "app:"), cluster.key_on(2, "secret:"));
    for command in [
        "ACL SETUSER app on >pw ~app:* ~*-ok +info +slowlog",
        "ACL SETUSER nobody on >pw ~* +get",
        "CLIENT SETNAME loader",
        "CONFIG SET slowlog-log-slower-than 0",
    ] {
        assert_eq!(client.call(command), "OK", "{command}");
    }
    // There are enough keys for a scan of several steps.
    client.pipeline(&(0..3000).map(|key| format!("SET small{key} 1")).collect::<Vec<_>>());
    assert_eq!(client.call(&format!("RPUSH app:list {}", "element ".repeat(2000).trim())), "2000");
    for _ in 0..130 {
        client.call("GET small0");
    }
    for (key, offset) in [(&long, 900_000), (&secret, 800_000), (&open, 700_000)] {
        client.call(&format!("SETRANGE {key} {offset} secret"));
    }
    let admin = eventually("the scan is complete", TIMEOUT, || {
        let view = view(&cluster, "admin");
        (view["large_keys"]["complete"] == true && view["missing"] == json!([])).then_some(view)
    });
    assert_eq!(keys(&admin, "large_keys")[..4], [&long[..128], &secret, &open, "app:list"]);
    let large = rows(&admin, "large_keys");
    assert_eq!((&large[0]["truncated"], &large[1]["bytes"]), (&json!(true), &json!(800_006)));
    assert_eq!((&large[3]["type"], &large[3]["elements"]), (&json!("list"), &json!(2000)));
    let loader = rows(&admin, "clients").iter().find(|row| row["name"] == "loader").unwrap();
    assert_eq!((&loader["node"], &loader["last_command"]), (&json!(2), &json!("setrange")));
    let slow = json!(["SETRANGE", open, "700000", "secret"]);
    assert_eq!(rows(&admin, "slow_log")[0]["args"], slow);
    // The GETs have pushed RPUSH out of the slow log.
    assert!(rows(&admin, "slow_log").iter().all(|row| row["args"][0] != "RPUSH"));
    let slowest = admin["slow_log"]["slowest"].as_array().unwrap();
    for command in ["RPUSH", "GET", "SETRANGE"] {
        assert_eq!(slowest.iter().filter(|row| row["args"][0] == command).count(), 1, "{admin}");
    }

    let app = view(&cluster, "app");
    assert!(!app.to_string().contains("secret"), "{app}");
    assert_eq!(keys(&app, "large_keys"), [&open, "app:list"]);
    let slow: Vec<&Json> = rows(&app, "slow_log").iter().map(|row| &row["args"]).collect();
    assert_eq!(slow[..3], [&json!(["SETRANGE", open]), &json!(["SETRANGE"]), &json!(["SETRANGE"])]);
    assert!(app["clients"]["refused"].as_str().unwrap().contains("CLIENT LIST"), "{app}");
    let nobody = view(&cluster, "nobody");
    for panel in ["commands", "hot_keys", "large_keys", "contention", "slow_log", "clients"] {
        assert!(nobody[panel]["refused"].is_string(), "{nobody}");
    }

    // Each transaction also has a key that no other transaction needs.
    eventually("the shared keys are contended", TIMEOUT, || {
        std::thread::scope(|scope| {
            for id in cluster.ids() {
                let line = |n| format!("MSET {open} 1 {secret} 1 own:{id}:{n} 1");
                let (lines, mut client): (Vec<_>, _) =
                    ((0..30).map(line).collect(), cluster.connect(id));
                scope.spawn(move || client.pipeline(&lines));
            }
        });
        let view = view(&cluster, "admin");
        let top: Vec<&str> = keys(&view, "contention").into_iter().take(2).collect();
        (top.contains(&open.as_str()) && top.contains(&secret.as_str())).then_some(())
    });
    eventually("overwritten and deleted keys are no longer large", TIMEOUT, || {
        client.call(&format!("DEL {long}"));
        (keys(&view(&cluster, "admin"), "large_keys")[0] == "app:list").then_some(())
    });
    let app = view(&cluster, "app");
    assert!(!app.to_string().contains("secret"), "{app}");
}
