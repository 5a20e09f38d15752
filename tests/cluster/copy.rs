//! Tests of `admin copy`, which reads a server with `SCAN` and `DUMP`.

use crate::harness::Cluster;
use crate::operations::{admin, admin_ok};
use crate::sources::{OTHER_DATABASE, REDIS_7, REDIS_8, Source, VALKEY, fill_cluster};

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn servers_that_refuse_psync_are_copied() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(2);
    let source = Source::start_with(REDIS_8, &["--rename-command", "PSYNC", ""]);
    source.fill();
    let url = source.url();
    assert!(admin_ok(&cluster, &["copy", &url]).contains("exact only if nothing wrote"));
    admin_ok(&cluster, &["compare", &url]);
    assert_eq!(client.call("FCALL sample_echo 0 x"), "\"x\"");

    // A second copy overwrites keys only on request.
    assert_eq!(source.connect().call("SET string:short changed"), "OK");
    let (code, _, error) = admin(&cluster, &["copy", &url]);
    assert!(code == Some(1) && error.contains("--replace"), "{error}");
    admin_ok(&cluster, &["copy", &url, "--replace"]);
    admin_ok(&cluster, &["compare", &url]);

    // A missing `FUNCTION` is reported, and a missing `DUMP` is an error.
    assert_eq!(client.call("FLUSHALL"), "OK");
    let source = Source::start_with(REDIS_7, &["--rename-command", "FUNCTION", ""]);
    let fill = [format!("SELECT {OTHER_DATABASE}"), "MSET kept 1 omitted 2".into()];
    source.connect().pipeline(&fill);
    let (url, map) = (source.url(), format!("{OTHER_DATABASE}:0"));
    let (code, _, error) = admin(&cluster, &["copy", &url, "--match", "k*", "--map-db", &map]);
    assert!(code == Some(0) && error.contains("no functions copied"), "{error}");
    assert_eq!(client.call("KEYS *"), "[\"kept\"]");
    assert_eq!(source.connect().call("ACL SETUSER default -dump"), "OK");
    let (code, _, error) = admin(&cluster, &["copy", &url]);
    assert!(code == Some(5) && error.contains("NOPERM"), "{error}");

    assert_eq!(client.call("FLUSHALL"), "OK");
    let shards = Source::start_cluster(VALKEY);
    fill_cluster(&shards);
    admin_ok(&cluster, &["copy", &shards[1].url()]);
    admin_ok(&cluster, &["compare", &shards[0].url()]);
}
