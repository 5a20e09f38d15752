//! Unusual state survives snapshots and restarts, and is equal on all replicas.

use crate::scripted::{Setup, TIMEOUT};

/// A native payload of an empty stream whose counter of added entries is `u64::MAX`.
const WRAPPING_STREAM: &[u8] = b"\xf0\x0c\x10\0\0\0\0\x01\0\0\0\
    \xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\x0a\0\x47\xbe\x28\x08\x03\x27\x3e\x18";

#[test]
fn only_administrators_restore_native_payloads() {
    Setup::new().nodes(1).with("partitions: 1").run(|cluster| {
        let (mut app, mut admin) = (cluster.connect(1), cluster.connect(1));
        assert_eq!(admin.call("ACL SETUSER app on >secret ~app:* +@write +eval"), "OK");
        assert_eq!(app.call("AUTH app secret"), "OK");
        let restore = |name: &'static str| [name.as_bytes(), b"app:s", b"0", WRAPPING_STREAM];
        for (name, error, error_in_script) in [
            ("RESTORE", "Bad data format", "Bad data format"),
            ("RESTORE-NATIVE", "NOPERM", "not allowed from script"),
        ] {
            assert!(app.call_words(&restore(name)).contains(error));
            let script = format!("return redis.call('{name}', KEYS[1], 0, ARGV[1])");
            let eval = [b"EVAL", script.as_bytes(), b"1", b"app:s", WRAPPING_STREAM];
            assert!(app.call_words(&eval).contains(error_in_script));
        }
        assert!(app.call("V.MERGE app:s record").starts_with("-NOPERM"));

        assert_eq!(admin.call_words(&restore("RESTORE-NATIVE")), "OK");
        assert_eq!(admin.call("XADD app:s 5-0 f v"), "\"5-0\"");
        cluster.admin("snapshot");
        cluster.wait_for("the snapshot exists", TIMEOUT, || cluster.files(1, ".snapshot").pop());
        cluster.kill(1);
        cluster.start(1);
        assert_eq!(cluster.call(1, "XLEN app:s"), "1");
    });
}

#[test]
fn all_replicas_use_the_configured_stream_node_size() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("CONFIG SET stream-node-max-entries 10"), "OK");
        let (plain, scripted) = (cluster.key_on(2, "plain"), cluster.key_on(1, "scripted"));
        client.pipeline(&vec![format!("XADD {plain} * f v"); 30]);
        client.pipeline(&[&["MULTI"][..], &["XADD queued * f v"; 30], &["EXEC"]].concat());
        let script = "for i = 1, 30 do redis.call('XADD', KEYS[1], '*', 'f', 'v') end";
        assert_eq!(client.call_words(&["EVAL", script, "1", &scripted]), "nil");

        for key in [&plain, "queued", &scripted] {
            assert_eq!(client.call(&format!("XTRIM {key} MAXLEN ~ 5")), "20");
        }
        cluster.admin("status --verify");
    });
}
