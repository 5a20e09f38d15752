//! The timeouts of client connections on a node that stalls. A silent client must be closed. A
//! client that sent a request during the stall must get its reply.

use crate::scripted::{Cluster, Setup, ms, seconds};

/// Lets the timeouts of 1 s start, and then pauses node 1 for 3 s. Returns during the pause, once
/// the node's timers are due, so that they run before the Sessions when it resumes.
fn pause_beyond_timeouts(cluster: &Cluster) {
    cluster.advance(ms(300));
    cluster.pause(1);
    cluster.after(seconds(3), |cluster| cluster.resume(1));
    cluster.advance(ms(300));
}

#[test]
fn idle_timeout_spares_a_client_that_sent_a_request_while_the_node_was_paused() {
    Setup::new().nodes(1).with("limits: { idle: 1s }").run(|cluster| {
        // The node needs several reads for the longer request.
        for length in [1, 1 << 20] {
            let (mut active, mut silent) = (cluster.connect(1), cluster.connect(1));
            assert_eq!([active.call("PING"), silent.call("PING")], ["PONG", "PONG"]);
            pause_beyond_timeouts(cluster);
            assert_eq!(active.call(&format!("SET key {}", "x".repeat(length))), "OK");
            assert_eq!(silent.reply_within(ms(300)).unwrap(), "(disconnected)");

            // The request has restarted the timeout.
            assert_eq!(active.reply_within(ms(650)), None);
            assert_eq!(active.reply_within(seconds(1)).unwrap(), "(disconnected)");
        }
    });
}

#[test]
fn login_timeout_spares_a_client_that_logged_in_while_the_node_was_paused() {
    Setup::new().nodes(1).with("limits: { login: 1s }").run(|cluster| {
        let mut admin = cluster.connect(1);
        assert_eq!(admin.call("CONFIG SET requirepass secret"), "OK");
        let (mut active, mut silent) = (cluster.connect(1), cluster.connect(1));
        pause_beyond_timeouts(cluster);
        assert_eq!(active.call("AUTH secret"), "OK");
        assert_eq!(silent.reply_within(ms(300)).unwrap(), "(disconnected)");
        assert_eq!(active.call("PING"), "PONG");
        assert_eq!(admin.call("ACL SETUSER default nopass"), "OK");
    });
}
