//! The resident memory of nodes with eventual tables.

use crate::harness::Cluster;

/// Together with its metadata, each value would exceed the maximum item size.
#[test]
fn oversized_value_is_rejected_before_it_is_built() {
    let mut cluster = Cluster::start_with("tables: [{ index: 2, mode: eventual }]\n");
    let mut client = cluster.connect(1);
    assert_eq!(client.call("SELECT 2"), "OK");
    for line in ["SETRANGE long 70000000 x", "SETBIT long 560000000 1"] {
        // A machine with less than 13 GiB has a lower limit.
        let reply = client.call(line);
        assert!(
            reply.contains("64 MiB in total") || reply.contains("needs more memory"),
            "{reply}"
        );
    }
    assert_eq!(client.call("EXISTS long"), "0");
    for id in cluster.ids() {
        assert!(cluster.process(id).peak_memory() < 128 << 20, "node {id} built the value");
    }
}
