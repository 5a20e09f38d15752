//! Leaders that are killed, paused or cut off.

use crate::scripted::{LinkKind, Point, Setup, seconds};

#[test]
fn acknowledged_writes_survive_kills() {
    Setup::new().run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        for id in [1, 2, 3, 1] {
            writers.wait_for_acks(30);
            cluster.kill(id);
            writers.wait_for_acks(30);
            cluster.start(id);
        }
        writers.audit();
    });
}

#[test]
fn smoke_empty() {
    Setup::new().run(|_| {});
}

#[test]
fn smoke_admin() {
    Setup::new().run(|cluster| {
        let keys = cluster.keys_everywhere("k");
        let mut client = cluster.connect(1);
        cluster.kill_at(2, Point::PrepareLogged, 0);
        client.send(&format!("MSET {} 1 {} 1 {} 1", keys[0], keys[1], keys[2]));
        cluster.wait_stopped(2);
        client.reply();
        cluster.start(2);
        cluster.stall(1, 2, LinkKind::Data);
        cluster.stall(1, 2, LinkKind::Control);
        cluster.advance(seconds(5));
        cluster.heal();
        cluster.lose_disk(3);
        cluster.start(3);
        cluster.join(1);
        cluster.admin("moves wait");
        cluster.admin("decommission 1");
        cluster.wait_for_exit(1);
        cluster.admin("status");
    });
}
