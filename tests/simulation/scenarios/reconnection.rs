//! Links between nodes that stall, fill up or break, and the state that depends on them.

use crate::scripted::{LinkKind, Rule, Setup, ms, seconds};

/// Returns a cluster whose requests need the link, because no leader moves away from it.
fn fixed_leaders() -> Setup {
    Setup::new().without(&[Rule::LeadersAvoidBrokenLinks])
}

/// The other nodes still trust both ends, so no failover would help.
#[test]
fn stalled_data_connection_is_replaced_within_three_seconds() {
    fixed_leaders().detects(Rule::StalledConnectionsAreClosed).run(|cluster| {
        let key = cluster.key_on(2, "key");
        let mut client = cluster.connect(1);
        cluster.stall(1, 2, LinkKind::Data);
        cluster.advance(seconds(3));
        client.send(&format!("SET {key} value"));
        assert_eq!(client.reply_within(ms(100)).as_deref(), Some("OK"));
    });
}

#[test]
fn link_returns_after_dials_have_timed_out() {
    fixed_leaders().with("partitions: 3").detects(Rule::LostLinksAreRedialled).run(|cluster| {
        let key = cluster.key_on(2, "key");
        cluster.cut(1, 2);
        // The link is lost after 2.8 s, and a dial times out after 2 s.
        cluster.advance(seconds(8));
        cluster.heal();
        assert_eq!(cluster.call(1, &format!("SET {key} value")), "OK");
    });
}

#[test]
fn value_larger_than_the_socket_buffer_crosses_a_link() {
    let setup = Setup::new().timing(|timing| timing.socket_bytes = 16 << 10);
    let setup = setup.detects(Rule::PartialWritesAreContinued).detects(Rule::FullSocketsAreRetried);
    setup.run(|cluster| {
        let key = cluster.key_on(2, "key");
        let value: String = (0..20_000).map(|number| format!("{number},")).collect();
        assert_eq!(cluster.call(1, &format!("SET {key} {value}")), "OK");
        assert!(cluster.call(3, &format!("GET {key}")) == format!("\"{value}\""));
    });
}

/// A reset does not prove that the leader has exited. It may still serve reads under its lease.
#[test]
fn leader_behind_reset_links_serves_no_stale_read() {
    Setup::new().detects(Rule::LostLinksKeepLeases).run(|cluster| {
        let key = cluster.key_on(1, "key");
        let mut reader = cluster.connect(1);
        assert_eq!(reader.call(&format!("SET {key} old")), "OK");
        assert_eq!(reader.call(&format!("GET {key}")), "\"old\"");
        cluster.isolate(&[1]);
        cluster.reset(1, 2);
        cluster.reset(1, 3);
        cluster.advance(ms(10));
        assert_eq!(cluster.call(2, &format!("SET {key} new")), "OK");

        reader.send(&format!("GET {key}"));
        assert_eq!(reader.reply_within(ms(100)), None);
    });
}

/// A large process takes a while to die. Its sockets collect unread pings meanwhile, so the kernel
/// resets them.
#[test]
fn death_is_noticed_at_once_although_the_busy_connections_are_reset() {
    Setup::new().detects(Rule::ExitsAreNoticedAtOnce).run(|cluster| {
        let (key, mut client) = (cluster.key_on(1, "key"), cluster.connect(2));
        // Followers get their first clock reading after the leader's first tick. A successor without one
        // would wait an election timeout for the dead node's.
        cluster.advance(ms(200));
        cluster.pause(1);
        client.send(&format!("INCR {key}"));
        cluster.advance(ms(200));
        cluster.kill(1);
        assert_eq!(client.reply_within(ms(150)).as_deref(), Some("1"));
        cluster.resume(1);
    });
}

#[test]
fn restarted_node_learns_existing_subscriptions() {
    Setup::new().detects(Rule::SubscriptionsAreResent).run(|cluster| {
        let mut subscriber = cluster.connect(1);
        assert_eq!(subscriber.call("SUBSCRIBE news"), r#"["subscribe" "news" 1]"#);
        cluster.kill(2);
        cluster.start(2);
        cluster.call(2, "PUBLISH news hello");
        let message = subscriber.reply_within(ms(100));
        assert_eq!(message.as_deref(), Some(r#"["message" "news" "hello"]"#));
    });
}

/// The read is sent after the revocation was acknowledged, and would run when the network heals.
#[test]
fn cut_off_node_does_not_use_a_revoked_permission() {
    let setup = Setup::new().with("partitions: 3");
    setup.detects(Rule::UnconfirmedUsersAreDistrusted).ignoring_absences().run(|cluster| {
        let key = cluster.key_on(1, "key");
        let mut admin = cluster.connect(1);
        assert_eq!(admin.call(&format!("SET {key} secret")), "OK");
        assert_eq!(admin.call("ACL SETUSER default -shutdown"), "OK");
        assert_eq!(admin.call("ACL SETUSER reader on >password ~* +get"), "OK");

        cluster.isolate(&[3]);
        cluster.advance(seconds(1));
        assert_eq!(admin.call("ACL SETUSER reader -get"), "OK");
        let mut reader = cluster.connect(3);
        assert_eq!(reader.call("AUTH reader password"), "OK");
        reader.send(&format!("GET {key}"));
        cluster.advance(ms(100));
        cluster.heal();
        let reply = reader.reply();
        assert!(reply.starts_with("-NOPERM"), "{reply}");
    });
}
