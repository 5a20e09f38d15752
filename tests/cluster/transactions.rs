//! Tests of the size limits of transactions. They use hundreds of megabytes, or measure resident
//! memory.

use crate::harness::{Client, Cluster, StopOnDrop, TIMEOUT, eventually};
use std::sync::atomic::{AtomicBool, Ordering};

fn multi(client: &mut Client, commands: &[String]) -> String {
    assert_eq!(client.call("MULTI"), "OK");
    for command in commands {
        assert_eq!(client.call(command), "QUEUED", "{command}");
    }
    client.call("EXEC")
}

/// Returns the `DBSIZE` reply. Retries on `TRYAGAIN`, because large writes can stall a small
/// machine and cause leader changes.
fn size(client: &mut Client) -> String {
    eventually("every partition counts its keys", TIMEOUT, || {
        let size = client.call("DBSIZE");
        (!size.starts_with("-TRYAGAIN")).then_some(size)
    })
}

/// The size of the values that a request reads and creates is estimated before execution, on any
/// node. If it exceeds 128 MiB, excluding the largest value, the request is rejected immediately
/// and has no effect.
#[test]
fn exec_cost_is_bounded() {
    const LENGTH: usize = 4 << 20;
    const MANY: usize = 40;
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let value = "v".repeat(LENGTH);
    let chain: Vec<String> = (0..MANY).map(|n| format!("COPY {{x}}{n} {{x}}{}", n + 1)).collect();
    let apart: Vec<String> = (1..=MANY).map(|n| format!("COPY {{x}}0 apart{n}")).collect();
    let over: Vec<String> = (0..MANY).map(|_| "BITOP NOT {x}over {x}0".to_owned()).collect();
    // A value set by the transaction itself counts like an existing value.
    let first = format!("SET {{x}}0 {value}");
    let set: Vec<String> = std::iter::once(first.clone()).chain(chain.iter().cloned()).collect();
    assert_eq!(multi(&mut client, &set), cost_limit_error());
    assert_eq!(size(&mut client), "0");

    assert_eq!(client.call(&first), "OK");
    for commands in [&apart, &over] {
        assert_eq!(multi(&mut client, commands), cost_limit_error());
        assert_eq!(size(&mut client), "1");
    }
    // A quarter of the commands is within the limit, both in one partition and across several.
    let few = |commands: &[String]| commands[..MANY / 4].to_vec();
    for commands in [few(&chain), few(&apart)] {
        assert_eq!(multi(&mut client, &commands), format!("[{}]", ["1"; MANY / 4].join(" ")));
    }
    assert_eq!(size(&mut client), (1 + MANY / 2).to_string());
    assert_eq!(client.call(&format!("STRLEN {{x}}{}", MANY / 4)), LENGTH.to_string());

    // The values that a single command collects from several partitions count too.
    let mut sum = vec!["BITOP".to_owned(), "OR".into(), "sum".into()];
    for n in 0..MANY {
        assert_eq!(client.call(&format!("SET {{y}}{n} {value}")), "OK");
        sum.push(format!("{{y}}{n}"));
    }
    let refused = client.call(&sum.join(" "));
    assert!(refused.starts_with("-ERR the transaction is too large"), "{refused}");
    assert_eq!(client.call("EXISTS sum"), "0");
}

/// A small transaction requests 2 GiB of replies. The nodes build only a bounded part of them,
/// other clients are still served, and the transaction has no effect.
#[test]
fn exec_reply_size_is_bounded() {
    const LENGTH: usize = 1 << 20;
    const READS: usize = 140;
    const GROWTH_MAX: u64 = 512 << 20;
    let mut cluster = Cluster::start_with("process_memory: 1GiB\n");
    let mut client = cluster.connect(1);
    let value = "v".repeat(LENGTH);
    let keys = cluster.keys_everywhere("answer", 5);
    for key in &keys {
        assert_eq!(client.call(&format!("SET {key} {value}")), "OK");
    }
    let gets = || keys.iter().flat_map(|key| (0..READS).map(move |_| format!("GET {key}")));
    let reads: Vec<String> = gets().collect();
    let writes: Vec<String> = std::iter::once("INCR counter".to_owned()).chain(gets()).collect();
    let ids = cluster.ids();
    let before: Vec<u64> = ids.clone().map(|id| cluster.process(id).peak_memory()).collect();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let at_end = StopOnDrop(&done);
        let mut other = cluster.connect(2);
        let (done, own) = (&done, &keys[0]);
        scope.spawn(move || {
            while !done.load(Ordering::Relaxed) {
                assert_eq!(other.call(&format!("STRLEN {own}")), LENGTH.to_string());
            }
        });
        for commands in [&reads, &writes] {
            let reply = multi(&mut client, commands);
            assert!(
                reply.starts_with("-EXECABORT") && reply.contains("needs more memory"),
                "{reply:.200}"
            );
        }
        drop(at_end);
    });
    assert_eq!(client.call("EXISTS counter"), "0");
    for (id, before) in ids.zip(before) {
        let grown = cluster.process(id).peak_memory().saturating_sub(before);
        assert!(grown < GROWTH_MAX, "node {id} has grown by {grown} bytes");
    }
    let few: Vec<String> = keys.iter().map(|key| format!("GET {key}")).collect();
    let given = vec![format!("\"{value}\""); few.len()];
    assert!(
        multi(&mut client, &few) == format!("[{}]", given.join(" ")),
        "small replies are still returned"
    );
}

/// Returns the error for an `EXEC` that exceeds the cost limit.
fn cost_limit_error() -> String {
    format!(
        "-EXECABORT Transaction discarded because of: ERR the transaction is too large: it \
         processes or returns more than {} bytes of values, or gathers more than {} elements on \
         one node, or its JSON paths and Bloom filters need too many steps: nothing was executed, so \
         split it",
        128 << 20,
        1 << 24
    )
}
