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

/// Our Redis has no search module, so a second cluster is the source.
#[test]
fn indexes_are_recreated_from_their_descriptions() {
    let (source, cluster) = (Cluster::start_in_memory(), Cluster::start_in_memory());
    let mut client = source.connect(1);
    for line in [
        "FT.CREATE h PREFIX 2 a b FILTER @n>0 LANGUAGE german STOPWORDS 1 x SCHEMA t TEXT WEIGHT 2 NOSTEM g TAG SEPARATOR ; n NUMERIC SORTABLE",
        "FT.CREATE j ON JSON SCHEMA $.g AS g TAG CASESENSITIVE $.v AS v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP INDEXMISSING",
    ] {
        assert_eq!(client.call(line), "OK");
    }
    admin_ok(&cluster, &["copy", &format!("redis://127.0.0.1:{}", source.ports(1).client)]);
    for line in ["FT.INFO h", "FT.INFO j"] {
        let definition = |info: String| info.split_once("num_docs").unwrap().0.to_owned();
        assert_eq!(definition(cluster.connect(2).call(line)), definition(client.call(line)));
    }
}
