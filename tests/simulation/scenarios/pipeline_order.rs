//! The commands of a pipeline run concurrently, but take effect once and in order.

use crate::scripted::{Rule, Setup};

#[test]
fn commands_on_the_same_keys_take_effect_in_the_order_sent() {
    Setup::new().with("partitions: 3").detects(Rule::PipelinesKeepOrder).run(|cluster| {
        let [a, b] = [1, 2].map(|id| cluster.key_on(id, "key"));
        let replies = cluster.connect(1).pipeline(&[
            format!("MSET {a} 1 {b} 1"),
            format!("INCR {a}"),
            format!("INCR {b}"),
            format!("MGET {a} {b}"),
            format!("DEL {a} {b}"),
            format!("INCR {a}"),
        ]);
        assert_eq!(replies, ["OK", "2", "2", r#"["2" "2"]"#, "2", "1"]);
    });
}

/// Node 1 splits a forwarded batch among its workers. One worker stops at 1 MiB of replies, and the
/// rest of its part is sent again. The other worker has already executed its later increments.
#[test]
fn write_is_executed_once_when_large_replies_truncate_its_batch() {
    Setup::new().with("partitions: 12").detects(Rule::ExecutedGetsReply).run(|cluster| {
        let (keys, mut client) = (cluster.keys_on(1, "key", 4), cluster.connect(2));
        let (large, counters) = keys.split_first().unwrap();
        assert_eq!(client.call(&format!("SETRANGE {large} 299999 x")), "300000");
        let mut lines = vec![format!("GET {large}"); 6];
        lines.extend(counters.iter().map(|key| format!("INCR {key}")));
        let replies = client.pipeline(&lines);
        assert!(replies[..6].iter().all(|reply| *reply == replies[0] && reply.ends_with("x\"")));
        assert_eq!(replies[6..], ["1", "1", "1"]);
    });
}
