//! Tests of Lua scripts and functions on real nodes: keys on any node, ordering, long and hostile
//! scripts, and the catalog.

use crate::harness::{
    Client, Cluster, PARTITIONS, TIMEOUT, dial, eventually, expect, read_to_end, show,
};
use crate::operations::admin_ok;
use crate::resources::metric;
use std::io::Write;

const ENDLESS: &str =
    "redis.call('set', KEYS[1], 'new') while true do pcall(function() while true do end end) end";

fn eval(client: &mut Client, script: &str, keys: &[&str], args: &[&str]) -> String {
    let count = keys.len().to_string();
    show(&client.query(&[&["EVAL", script, &count], keys, args].concat()))
}

fn load(client: &mut Client, script: &str) -> String {
    show(&client.query(&["SCRIPT", "LOAD", script])).trim_matches('"').to_owned()
}

fn load_function(client: &mut Client, body: &str) {
    let code = format!("#!lua name=lib\nredis.register_function('f', function(KEYS) {body} end)");
    assert_eq!(show(&client.query(&["FUNCTION", "LOAD", "REPLACE", &code])), "\"lib\"");
}

#[test]
fn only_one_of_several_identical_library_changes_succeeds() {
    let cluster = Cluster::start();
    let mut clients = [1, 2, 3].map(|id| cluster.connect(id));
    let code = "#!lua name=lib\nredis.register_function('f', function() end)";
    for words in [["FUNCTION", "LOAD", code], ["FUNCTION", "DELETE", "lib"]].repeat(10) {
        let replies = std::thread::scope(|scope| {
            let threads =
                clients.each_mut().map(|client| scope.spawn(move || show(&client.query(&words))));
            threads.map(|thread| thread.join().unwrap())
        });
        assert_eq!(
            replies.iter().filter(|reply| !reply.starts_with('-')).count(),
            1,
            "{replies:?}"
        );
    }
}

#[test]
fn concurrent_scripts_allocate_unique_job_ids() {
    let file = "local id = redis.call('incr', KEYS[1]) \
        assert(redis.call('hsetnx', 'job:' .. id, 'by', ARGV[1]) == 1) \
        assert(redis.call('lpush', KEYS[2], id .. string.rep(' ', 100)) == id) return id";
    for cluster in [Cluster::start(), Cluster::start_in_memory()] {
        let sha = load(&mut cluster.connect(1), file);
        let (id, list) = (cluster.key_on(1, "id"), cluster.key_on(2, "list"));
        std::thread::scope(|scope| {
            for number in 0..9 {
                let mut client = cluster.connect(number % 3 + 1);
                let calls = vec![format!("EVALSHA {sha} 2 {id} {list} {number}"); 5];
                scope.spawn(move || {
                    let replies = (0..8).flat_map(|_| client.pipeline(&calls));
                    let ids: Vec<u64> = replies.map(|id| id.parse().expect(&id)).collect();
                    assert!(ids.is_sorted(), "{ids:?}");
                    assert_eq!(
                        client.call(&format!("HGET job:{} by", ids[7])),
                        format!("\"{number}\"")
                    );
                });
            }
        });
        assert_eq!(cluster.connect(3).call("DBSIZE"), "362");
        cluster.wait_idle();
    }
}

#[test]
fn only_a_changing_undeclared_key_costs_a_locking_round_on_every_call() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let keys = [1, 2].map(|id| cluster.key_on(id, "declared"));
    let mut extra_rounds_after = |undeclared: &str| {
        let script = "return redis.call('append', ARGV[1], '')";
        assert_eq!(eval(&mut client, script, &[&keys[0], &keys[1]], &[undeclared]), "0");
        metric(&cluster, 1, "quorate_script_extra_rounds_total").unwrap()
    };
    assert_eq!(["a", "a", "a", "b", "c"].map(&mut extra_rounds_after), [1, 1, 1, 2, 3]);
}

#[test]
fn script_that_clears_a_prefix_locks_its_keys_by_the_page() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for first in (0..40_000).step_by(1000) {
        let pairs = (first..first + 1000).map(|at| format!(" {}:{at} x", ["old", "new"][at % 2]));
        assert_eq!(client.call(&format!("MSET{}", String::from_iter(pairs))), "OK");
    }
    let script = "local cursor, count = '0', 0
        repeat
            local page = redis.call('scan', cursor, 'match', 'old:*')
            for _, key in ipairs(page[2]) do count = count + redis.call('del', key) end
            cursor = page[1]
        until cursor == '0'
        return count";
    assert_eq!(eval(&mut client, script, &[], &[]), "20000");
    assert_eq!(["DBSIZE", "KEYS old:*"].map(|line| client.call(line)), ["20000", "[]"]);
    let rounds = metric(&cluster, 1, "quorate_script_extra_rounds_total").unwrap();
    assert!(rounds < 1000, "{rounds} rounds");
}

#[test]
fn a_pipeline_keeps_its_order_on_keys_that_are_not_declared() {
    for cluster in [Cluster::start(), Cluster::start_in_memory()] {
        let mut client = cluster.connect(1);
        let sha = load(&mut client, "return redis.call('incr', 'count')");
        let mut declared = cluster.keys_everywhere("other", 2);
        declared.extend(["count", "count", "count"].map(String::from));
        let line = |at: usize| match at % 7 {
            0 => "INCR count".to_owned(),
            _ => format!("EVALSHA {sha} 1 {}", declared[at % declared.len()]),
        };
        let replies = client.pipeline(&(0..200).map(line).collect::<Vec<_>>());
        assert_eq!(replies, (1..=200).map(|count| count.to_string()).collect::<Vec<_>>());

        let mut stream = dial(cluster.ports(2).client);
        let lines = format!(
            "CLIENT REPLY SKIP\r\nEVALSHA {sha} 0\r\nEVALSHA x 0\r\nEVALSHA {sha} 0\r\n*x\r\n"
        );
        stream.write_all(lines.as_bytes()).unwrap();
        let reply = read_to_end(&mut stream);
        assert!(
            reply.starts_with("-NOSCRIPT") && reply.contains(".\r\n:202\r\n-ERR Protocol"),
            "{reply}"
        );
    }
}

#[test]
fn retried_script_keeps_its_time_and_seed_and_publishes_once() {
    let cluster = Cluster::start();
    let (mut client, mut listener) = (cluster.connect(1), cluster.connect(2));
    listener.send(&["SUBSCRIBE", "news"]);
    listener.next(TIMEOUT).expect("a confirmation");
    // The key depends on the time and a random number. If these changed on each retry, the script
    // would never hold the lock on its key.
    let script = "local received = redis.call('publish', 'news', 'first') \
        local key = math.random(1e9) .. ':' .. redis.call('time')[2] \
        redis.call('sadd', key, 1, 2, 3, 4, 5, 6, 7, 8, 9) \
        redis.call('set', KEYS[1], redis.call('spop', key)) redis.call('rename', key, KEYS[2]) return received";
    assert_eq!(eval(&mut client, script, &["taken", "left"], &[]), "1");
    let taken = client.call("GET taken");
    assert_eq!(client.call(&format!("SADD left {}", taken.trim_matches('"'))), "1");
    assert_eq!(client.call("DBSIZE"), "2");
    client.call("PUBLISH news second");
    for message in ["first", "second"] {
        assert!(listener.next(TIMEOUT).is_some_and(|reply| reply.contains(message)), "{message}");
    }
    admin_ok(&cluster, &["status", "--verify"]);
}

#[test]
fn script_in_a_transaction_respects_watch() {
    let cluster = Cluster::start();
    let (mut client, mut other) = (cluster.connect(1), cluster.connect(2));
    let sha =
        load(&mut client, "return redis.call('incrby', 'watched', redis.call('get', 'step'))");
    let queued =
        ["MULTI", "SET step 5", &format!("EVALSHA {sha} 0"), "ECHO x", "GET watched", "EXEC"];
    let queued = queued.map(String::from);
    client.call("WATCH watched");
    assert_eq!(client.pipeline(&queued)[5], "[OK 5 \"x\" \"5\"]");
    client.call("WATCH watched");
    assert_eq!(other.call(&format!("EVALSHA {sha} 0")), "10");
    assert_eq!(client.pipeline(&queued)[5], "nil");
    assert_eq!(client.call("GET watched"), "\"10\"");
}

#[test]
fn an_endless_script_holds_its_own_keys_only_and_is_killed_from_any_node() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    let (mut caller, mut other) = (cluster.connect(1), cluster.connect(2));
    let (key, free) = (cluster.key_on(3, "held"), cluster.key_on(1, "free"));
    load_function(&mut caller, ENDLESS);
    caller.call("CONFIG SET lua-time-limit 50");
    caller.call(&format!("SET {key} old"));
    for (call, kill, wrong) in
        [(["EVAL", ENDLESS], "SCRIPT", "FUNCTION"), (["FCALL", "f"], "FUNCTION", "SCRIPT")]
    {
        caller.send(&[call[0], call[1], "1", &key]);
        for line in [format!("GET {key}"), format!("MSET {key} x {free} x")] {
            eventually("the script's key returns BUSY", TIMEOUT, || {
                other.call(&line).starts_with("-BUSY").then_some(())
            });
        }
        assert!(
            eval(&mut other, "return redis.call('get', KEYS[1])", &[&key], &[])
                .starts_with("-BUSY")
        );
        assert_eq!(
            eval(&mut cluster.connect(1), "return redis.call('set', KEYS[1], 1)", &[&free], &[]),
            "OK"
        );
        assert_eq!(runs_function_on(&cluster, &key), kill == "FUNCTION");
        assert!(other.call(&format!("{wrong} KILL")).starts_with("-NOTBUSY"));
        assert_eq!(other.call(&format!("{kill} KILL")), "OK");
        let reply = caller.next(TIMEOUT).expect("the call finishes");
        assert!(reply.contains("killed"), "{reply}");
        assert_eq!(other.call(&format!("GET {key}")), "\"old\"");
    }
}

#[test]
fn a_script_beyond_a_limit_has_no_effect() {
    let cluster = Cluster::start_with(
        "process_memory: 512MiB\nlimits: { script_time: 3s, transaction: 4MiB, value: 2MiB }\n",
    );
    let mut client = cluster.connect(1);
    let hostile = [
        ("while true do pcall(function() while true do end end) end", "script_time"),
        ("return string.find(string.rep('a', 200), string.rep('a*', 40) .. 'b')", "script_time"),
        (
            "local all = {} while true do pcall(table.insert, all, string.rep('x', 1e5) .. #all) end",
            "needs more memory",
        ),
        (
            "local x = string.rep('x', 1e6) while true do redis.pcall('set', 'k', x) end",
            "limits.transaction",
        ),
        (
            "local x = string.rep('x', 1e6) while true do redis.pcall('publish', 'k', x) end",
            "limits.transaction",
        ),
    ];
    for (script, limit) in hostile {
        let reply =
            eval(&mut client, &format!("redis.call('set', KEYS[1], 1) {script}"), &["k"], &[]);
        assert!(reply.starts_with('-') && reply.contains(limit), "{script}: {reply}");
        assert_eq!(client.call("EXISTS k"), "0", "{script}");
    }
    let slow = "#!lua name=slow\nlocal x = '\\0' for _ = 1, 18 do x = x .. x end \
                local y = x .. 'y' while x < y do end";
    assert!(show(&client.query(&["FUNCTION", "LOAD", slow])).contains("timeout"));
    cluster.wait_idle();
}

#[test]
fn script_can_use_many_undeclared_keys_and_scan_tables() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(2);
    eval(&mut client, "for n = 1, 5000 do redis.call('set', 'k' .. n, 'k' .. n + 1) end", &[], &[]);
    let follow = "local key = 'k1' for _ = 1, 50 do key = redis.call('get', key) end return key";
    assert_eq!(eval(&mut client, follow, &[], &[]), "\"k51\"");
    let delete = "redis.call('set', 'k1new', 1) local cursor, gone = '0', 0 repeat \
        local page = redis.call('scan', cursor, 'match', 'k1*') cursor = page[1] \
        for _, key in ipairs(page[2]) do gone = gone + redis.call('del', key) end \
        until cursor == '0' return {gone, redis.call('dbsize')}";
    assert_eq!(eval(&mut client, delete, &[], &[]), "[1112 3889]");
    assert_eq!(client.call("DBSIZE"), "3889");
}

/// Each run of the script finds one more key, so the runs make nine million calls together. On a
/// busy machine, that takes longer than the usual timeout.
#[test]
fn a_script_that_fails_on_every_guess_gets_its_keys_one_by_one() {
    let cluster = Cluster::start_in_memory_with("limits: { script_time: 600s }\n");
    let mut client = cluster.connect(1);
    client.mset_all(&(1..=4200).map(|n| format!("k{n}")).collect::<Vec<_>>(), "2").unwrap();
    let sum =
        "local sum = 0 for n = 1, 4200 do sum = sum + redis.call('get', 'k' .. n) end return sum";
    client.send(&["EVAL", sum, "0"]);
    assert_eq!(client.next(10 * TIMEOUT).as_deref(), Some("8400"));
}

/// Returns whether some node reports a long function with this key.
fn runs_function_on(cluster: &Cluster, key: &str) -> bool {
    (1..=3).any(|node| cluster.connect(node).call("FUNCTION STATS").contains(key))
}

/// Starts an endless function that locks `key` until `FUNCTION KILL`, and returns its client.
pub fn hold(cluster: &Cluster, node: u16, key: &str) -> Client {
    let mut holder = cluster.connect(node);
    load_function(&mut holder, ENDLESS);
    holder.send(&["FCALL", "f", "1", key]);
    eventually("the function runs", TIMEOUT, || runs_function_on(cluster, key).then_some(()));
    holder
}

#[test]
fn script_evaluates_expiry_after_its_lock_wait() {
    let cluster = Cluster::start_with("limits: { script_time: 600s, lock_wait: 60s }\n");
    let (held, lease) = (cluster.key_on(3, "held"), cluster.key_on(1, "lease"));
    let (mut caller, mut other) = (cluster.connect(3), cluster.connect(2));
    caller.call("CONFIG SET lua-time-limit 0");
    let script =
        "local before = redis.call('exists', KEYS[1]) redis.call('get', ARGV[1]) return before";
    for declared in [&["2", &lease, &held][..], &["1", &lease]] {
        let _holder = hold(&cluster, 3, &held);
        other.call(&format!("SET {lease} mine PX 400"));
        other.call("SET later x PX 700");
        caller.send(&[&["EVAL", script], declared, &[&held]].concat());
        eventually("the time limit is exceeded", TIMEOUT, || {
            (other.call("EXISTS later") == "0").then_some(())
        });
        assert_eq!(other.call("FUNCTION KILL"), "OK");
        assert_eq!(caller.next(TIMEOUT).as_deref(), Some("0"));
    }
}

#[test]
fn keys_that_a_script_has_listed_do_not_expire_under_it() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    eval(&mut client, "for n = 1, 1000 do redis.call('set', 'k' .. n, 1, 'px', n) end", &[], &[]);
    let sum = "local sum = 0 for _, key in ipairs(redis.call('keys', 'k*')) do \
        sum = sum + redis.call('get', key) end return sum";
    eventually("all keys have expired", TIMEOUT, || {
        let reply = eval(&mut client, sum, &[], &[]);
        (reply.parse::<u64>().expect(&reply) == 0).then_some(())
    });
}

#[test]
fn a_transaction_whose_script_cannot_be_run_does_nothing() {
    let mut cluster = Cluster::start_in_memory_with("limits: { script_time: 600s }\n");
    let (mut client, key) = (cluster.connect(2), cluster.key_on(2, "k"));
    let reader = load(&mut client, "return redis.call('get', 'held')");
    client.call("CONFIG SET lua-time-limit 50");
    let mut refused_with = |sha: &str, error: &str| {
        let queued = ["MULTI", &format!("INCR {key}"), &format!("EVALSHA {sha} 0"), "EXEC"];
        let replies = client.pipeline(&queued.map(String::from));
        assert!(replies[3].starts_with(error), "{replies:?}");
        assert_eq!(client.call(&format!("EXISTS {key}")), "0");
    };
    let _holder = hold(&cluster, 2, "held");
    refused_with(&reader, "-BUSY");
    cluster.connect(2).call("FUNCTION KILL");
    // Node 1 holds the script catalog.
    cluster.kill(1);
    cluster.wait_log(2, &["lost node 1"]);
    refused_with(&"0".repeat(40), "-CLUSTERDOWN");
}

#[test]
fn unavailable_key_fails_only_the_calls_that_access_it() {
    let mut cluster = Cluster::start_in_memory();
    let (near, far) = (cluster.key_on(2, "k"), cluster.key_on(3, "k"));
    let (mut client, count) = (cluster.connect(1), "return redis.call('incr', ARGV[1])");
    assert_eq!(eval(&mut client, count, &[], &[&far]), "1");
    cluster.kill(3);
    cluster.wait_log(1, &["lost node 3"]);
    assert_eq!(eval(&mut client, count, &[], &[&near]), "1");
    let either = "return redis.call('get', ARGV[1]) or redis.call('get', ARGV[2])";
    assert_eq!(eval(&mut client, either, &[], &[&near, &far]), "\"1\"");
    assert!(eval(&mut client, either, &[], &[&far, &near]).starts_with("-CLUSTERDOWN"));
}

#[test]
fn dead_partition_fails_only_its_call_in_a_pipeline() {
    let mut cluster = Cluster::new(3);
    let text = cluster.yaml(cluster.name(), PARTITIONS).replace("replicas: 3", "replicas: 1");
    cluster.write("cluster.yaml", &(text + "limits: { failover_wait: 1s, lock_wait: 600s }\n"));
    cluster.start_all();
    let (near, far, dead) =
        (cluster.key_on(1, "k"), cluster.key_on(2, "k"), cluster.key_on(3, "k"));
    let mut client = cluster.connect(1);
    let sha = load(&mut client, "redis.call('get', ARGV[1]) return redis.call('incr', KEYS[1])");
    cluster.kill(3);
    cluster.wait_log(1, &["lost node 3"]);
    let healthy = format!("EVALSHA {sha} 2 {near} {far} {far}");
    let mut count = 0;
    // The dead partition's key is declared, and then undeclared.
    for failing in [format!("2 {near} {dead} {far}"), format!("2 {near} {far} {dead}")] {
        let mut calls = vec![healthy.clone(); 10];
        calls[4] = format!("EVALSHA {sha} {failing}");
        let mut replies = client.pipeline(&calls);
        assert!(replies.remove(4).starts_with("-CLUSTERDOWN"), "{replies:?}");
        assert_eq!(replies, (count + 1..=count + 9).map(|n| n.to_string()).collect::<Vec<_>>());
        count += 9;
    }
}

#[test]
fn locked_key_does_not_delay_the_earlier_calls_of_a_pipeline() {
    let cluster = Cluster::start_with("limits: { script_time: 600s, lock_wait: 600s }\n");
    let (near, far, held) =
        (cluster.key_on(1, "k"), cluster.key_on(2, "k"), cluster.key_on(3, "k"));
    let mut client = cluster.connect(1);
    client.call("CONFIG SET lua-time-limit 0");
    let sha = load(&mut client, "return redis.call('incr', KEYS[1])");
    let _holder = hold(&cluster, 1, &held);
    let mut stream = dial(cluster.ports(1).client);
    let calls = format!("EVALSHA {sha} 2 {near} {far}\r\nEVALSHA {sha} 2 {far} {held}\r\n");
    stream.write_all(calls.as_bytes()).unwrap();
    expect(&mut stream, ":1\r\n");
    assert_eq!(client.call(&format!("GET {near}")), "\"1\"");
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    expect(&mut stream, ":1\r\n");
}

#[test]
fn runaway_scripts_do_not_fail_long_scripts_on_other_keys() {
    let cluster = Cluster::start_in_memory_with("limits: { script_time: 600s }\n");
    let mut client = cluster.connect(1);
    client.call("CONFIG SET lua-time-limit 50");
    let mut runaways = Vec::new();
    // The last round takes the last general permit.
    for key in cluster.keys_on(1, "held", 4) {
        let warnings = || cluster.log(1).matches("its keys now return BUSY").count();
        let (mut runaway, before) = (cluster.connect(1), warnings());
        runaway.send(&["EVAL", ENDLESS, "1", &key]);
        runaways.push(runaway);
        eventually("the script exceeds the limit", TIMEOUT, || (warnings() > before).then_some(()));
        let long = "for _ = 1, 1e6 do end return redis.call('incr', KEYS[1])";
        assert_eq!(eval(&mut client, long, &["free"], &[]), runaways.len().to_string());
    }
    assert_eq!(cluster.connect(2).call("SCRIPT KILL"), "OK");
    for mut runaway in runaways {
        assert!(runaway.next(TIMEOUT).is_some_and(|reply| reply.contains("killed")));
    }
}

/// In arrival order, the script would wait for 200 s.
#[test]
fn users_take_turns_at_long_scripts() {
    let cluster = Cluster::start_in_memory_with("limits: { script_time: 600s }\n");
    let mut client = cluster.connect(1);
    client.pipeline(
        &["CONFIG SET lua-time-limit 2000", "ACL SETUSER good on >pw ~* +@all", "AUTH good pw"]
            .map(String::from),
    );
    let keys = cluster.keys_on(1, "held", 200).into_iter();
    let mut runaways: Vec<_> = keys.map(|key| (key, cluster.connect(1))).collect();
    runaways.iter_mut().for_each(|(key, runaway)| runaway.send(&["EVAL", ENDLESS, "1", key]));
    cluster.wait_log(1, &["its keys now return BUSY"]);
    assert_eq!(eval(&mut client, "for _ = 1, 1e6 do end return 1", &["free"], &[]), "1");
}

#[test]
fn kill_spares_scripts_below_the_time_limit_while_another_exceeds_it() {
    let cluster = Cluster::start_in_memory_with("limits: { script_time: 600s }\n");
    let mut client = cluster.connect(1);
    // The second script must stay below this limit until the first `FUNCTION KILL`.
    client.call("CONFIG SET lua-time-limit 4000");
    let mut overdue = hold(&cluster, 1, &cluster.key_on(1, "overdue"));
    cluster.wait_log(1, &["its keys now return BUSY"]);
    let mut recent = hold(&cluster, 2, &cluster.key_on(2, "recent"));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    assert!(overdue.next(TIMEOUT).is_some_and(|reply| reply.contains("killed")));
    assert!(cluster.connect(2).call("FUNCTION STATS").contains("duration_ms"));
    assert_eq!(client.call("FUNCTION KILL"), "OK");
    assert!(recent.next(TIMEOUT).is_some_and(|reply| reply.contains("killed")));
}

/// Unpatched Lua hashes these strings alike, and needs minutes to intern them.
#[test]
fn similar_strings_do_not_exhaust_the_script_time() {
    let cluster = Cluster::start_in_memory();
    let script = "local all, prefix = {}, ('x'):rep(1000) \
        for i = 100000, 199999 do all[i] = prefix .. i .. 'x' end return #all[199999]";
    assert_eq!(eval(&mut cluster.connect(1), script, &[], &[]), "1007");
}

#[test]
fn scripts_cannot_grow_values_beyond_the_memory_limit() {
    for others_a_node in [0, 1] {
        let cluster = Cluster::start_with("limits: { memory: 32MiB }\n");
        let (mut client, others) =
            (cluster.connect(1), cluster.keys_everywhere("other", others_a_node));
        let sha = load(&mut client, "return redis.call('setrange', KEYS[1], 6e6, 'x')");
        let call = |n| format!("EVALSHA {sha} {} {{k}}{n} {}", others.len() + 1, others.join(" "));
        let replies =
            client.pipeline(&(0..20).map(|n| call(n).trim().to_owned()).collect::<Vec<_>>());
        let refused = replies.iter().filter(|reply| reply.starts_with("-OOM")).count();
        assert!((8..20).contains(&refused), "{replies:?}");
    }
}

#[test]
fn replicas_do_not_repeat_the_work_of_a_long_script() {
    let cluster = Cluster::start_with("limits: { script_time: 600s }\n");
    let (mut client, mut listener) = (cluster.connect(1), cluster.connect(1));
    let list = cluster.key_on(1, "list");
    eval(&mut client, "for n = 1, 20000 do redis.call('rpush', KEYS[1], n) end", &[&list], &[]);
    client.call("CONFIG SET notify-keyspace-events El");
    listener.send(&["PSUBSCRIBE", "__keyevent@0__:*"]);
    listener.next(TIMEOUT).expect("a confirmation");
    // The limit is a duration, so the script scans the list for one second on any machine. The
    // estimate omits the slowest command, and a stall must therefore not count in full.
    let busy_loop = "local spent = 0 \
        repeat \
            local begun = os.clock() \
            redis.call('lrem', KEYS[1], 1, 20000) \
            redis.call('rpush', KEYS[1], 20000) \
            spent = spent + math.min(os.clock() - begun, 0.05) \
        until spent > 1 \
        return redis.call('lrem', KEYS[1], 1, 20000)";
    assert_eq!(eval(&mut client, busy_loop, &[&list], &[]), "1");
    assert_eq!(client.call(&format!("RPOP {list}")), "\"19999\"");
    let first = listener.next(TIMEOUT).expect("an event");
    assert!(first.contains("rpop"), "the commands were run again: {first}");
    admin_ok(&cluster, &["status", "--verify"]);
}

#[test]
fn scripts_that_took_effect_publish_though_their_client_reads_no_reply() {
    let cluster = Cluster::start();
    let (mut client, mut listener) = (cluster.connect(1), cluster.connect(2));
    listener.send(&["SUBSCRIBE", "news"]);
    listener.next(TIMEOUT).expect("a confirmation");
    let script =
        "redis.call('publish', 'news', redis.call('incr', KEYS[1])) return string.rep('x', 7e4)";
    let calls = format!("EVALSHA {} 2 a b\r\n", load(&mut client, script)).repeat(10);
    dial(cluster.ports(1).client).write_all(calls.as_bytes()).unwrap();
    listener.next(TIMEOUT).expect("the first message");
    let count: usize = client.call("INCRBY a 0").parse().unwrap();
    assert!((1..count).all(|_| listener.next(TIMEOUT).is_some()));
}

#[test]
fn without_memory_a_script_may_delete_and_not_add() {
    let cluster = Cluster::start();
    let (mut client, keys) = (cluster.connect(1), cluster.keys_everywhere("k", 1));
    client.mset_all(&keys, "1").unwrap();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    assert_eq!(client.call("CONFIG SET maxmemory 1"), "OK");
    let add = "for _, key in ipairs(KEYS) do redis.call('append', key, 'x') end return 1";
    for keys in [&keys[..1], &keys[..]] {
        assert!(eval(&mut client, add, keys, &[]).starts_with("-OOM"));
        assert_eq!(eval(&mut client, &format!("#!lua flags=allow-oom\n{add}"), keys, &[]), "1");
    }
    assert_eq!(client.call(&format!("GET {}", keys[0])), "\"1xx\"");
    assert_eq!(eval(&mut client, "return redis.call('del', unpack(KEYS))", &keys, &[]), "3");
}

#[test]
fn script_loads_and_flushes_apply_to_all_nodes() {
    let cluster = Cluster::start();
    let mut clients: Vec<Client> = (0..6).map(|number| cluster.connect(number % 3 + 1)).collect();
    let call = "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 k";
    for round in 0..3 {
        eval(&mut clients[round], "return 1", &[], &[]);
        clients.iter_mut().for_each(|client| assert_eq!(client.call(call), "1"));
        clients[round].call("SCRIPT FLUSH");
        clients.iter_mut().for_each(|client| assert!(client.call(call).starts_with("-NOSCRIPT")));
    }
    for round in 0..3 {
        load_function(&mut clients[round], &format!("return {round}"));
        clients
            .iter_mut()
            .for_each(|client| assert_eq!(client.call("FCALL f 1 k"), round.to_string()));
    }
}

#[test]
fn functions_survive_restart_disk_loss_and_restore() {
    let mut cluster = Cluster::start();
    load_function(&mut cluster.connect(2), "return redis.call('incr', KEYS[1])");
    assert_eq!(cluster.connect(1).call("FLUSHALL"), "OK");
    admin_ok(&cluster, &["snapshot"]);
    cluster.ids().for_each(|id| cluster.kill(id));
    std::fs::remove_dir_all(cluster.data(1)).unwrap();
    cluster.start_all();
    eventually("the wiped node leads the catalog again", 3 * TIMEOUT, || {
        // The empty key hashes to slot 0, so it is in the catalog's partition.
        (cluster.current_leader("", 1) == Some(1)).then_some(())
    });
    cluster
        .ids()
        .for_each(|id| assert_eq!(cluster.connect(id).call("FCALL f 1 k"), id.to_string()));

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup").display().to_string();
    assert!(admin_ok(&cluster, &["backup", &backup]).contains("backed up 1 keys"));
    let other = Cluster::start_in_memory();
    admin_ok(&other, &["restore", &backup]);
    assert_eq!(other.connect(3).call("FCALL f 1 k"), "4");
}
