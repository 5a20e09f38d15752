//! Replicas with different encoding thresholds must give the same replies and hold the same data.

use super::Cluster;
use proptest::prelude::*;
use quorate_store::collection::Thresholds;
use quorate_store::tables::Access;

/// Command templates. A capital letter stands for one of the words that [`choices`] lists.
const ORDERED: &[&str] = &[
    "zadd Z F M F M F M",
    "zadd Z ch gt F M",
    "zadd Z incr F M",
    "zadd Z SCORED",
    "zincrby Z F M",
    "zscore Z M",
    "zrank Z M",
    "zrem Z M",
    "zcount Z F F",
    "zrange Z I I withscores",
    "zrange Z F F byscore limit N I withscores",
    "zrange Z R R bylex",
    "zrange Z R R bylex rev",
    "zlexcount Z R R",
    "zremrangebylex Z R R",
    "zremrangebyscore Z F F",
    "zremrangebyrank Z I I",
    "zpopmin Z N",
    "zpopmax Z N",
    "zrangestore Z Z I I",
    "zunionstore Z 3 Z S Z weights F F F",
    "zinterstore Z 2 Z Z weights F F aggregate A",
    "zdiffstore Z 2 S Z",
    "zunion 3 S Z Z weights F F F aggregate A withscores",
    "zinter 2 S Z withscores",
    "zintercard 2 Z S limit N",
    "geoadd Z N N M",
    "geosearch Z fromlonlat 1 1 byradius 900 km count 2 any",
    "sadd S M M M",
    "sadd S I I I",
    "sadd S MANY",
    "srem S M I",
    "sismember S M",
    "smove S S M",
    "spop S",
    "sunionstore S S S",
    "sinterstore S S S",
    "sdiffstore S S S",
    "sintercard 2 S S limit N",
    "hset H M M M F",
    "hset H MANY",
    "hsetnx H M I",
    "hget H M",
    "hdel H M",
    "hstrlen H M",
    "hincrby H M I",
    "hincrbyfloat H M F",
    "hpexpire H 3 fields 1 M",
    "lpush L M M I",
    "rpush L MANY",
    "linsert L before M M",
    "lset L I M",
    "lrem L I M",
    "lpos L M rank I count N",
    "ltrim L I I",
    "lmove L L left right",
    "lpop L N",
    "lrange L I I",
    "sort K by nosort limit N N",
    "sort K by nosort desc store L",
    "sort K by missing* alpha desc limit N N",
    "sort K limit N N store L",
    "sort K alpha",
    "copy K K replace",
    "del K",
];

/// Commands whose reply has no specified order.
const UNORDERED: &[&str] =
    &["smembers S", "spop S N", "sunion S S", "sinter S S", "sdiff S S", "hgetall H", "hvals H"];

/// Commands for which each replica picks its own elements. Only their number must agree.
const RANDOM: &[&str] = &["srandmember S I", "hrandfield H I withvalues", "zrandmember Z I"];

fn choices(placeholder: &str) -> &'static [&'static str] {
    const LONG: &str = "a-member-that-is-longer-than-the-sixty-four-bytes-of-a-small-collection";
    match placeholder {
        "Z" => &["z1", "z2"],
        "S" => &["s1", "s2"],
        "H" => &["h1"],
        "L" => &["l1", "l2"],
        "K" => &["z1", "s1", "s2", "l1"],
        "M" => &["a", "b", "", "0", "-0", "1", "01", "+1", "10", "9", "-9223372036854775808", LONG],
        "F" => &["0", "-0", "1", "-1", "0.1", "0.2", "1e16", "-1e-320", "inf", "-inf"],
        "I" => &["0", "1", "-1", "2", "-3", "10", "300"],
        "N" => &["0", "1", "2", "5"],
        "R" => &["-", "+", "[a", "(1", "[9", "(50"],
        "A" => &["sum", "min", "max"],
        _ => &[],
    }
}

fn expand(template: &str, picks: &[usize]) -> Vec<String> {
    let many = || (0..140).map(|number| (number * 37 % 140).to_string());
    let args = template.split(' ').zip(picks).flat_map(|(arg, pick)| match choices(arg) {
        [] if arg == "MANY" => many().collect(),
        [] if arg == "SCORED" => many().flat_map(|member| ["-0".to_owned(), member]).collect(),
        [] => vec![arg.to_owned()],
        choices => vec![choices[pick % choices.len()].to_owned()],
    });
    args.collect()
}

/// Returns a replica that uses compact encodings for up to `entries` elements of up to `value`
/// bytes.
fn replica(entries: usize, value: usize) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.partitions[0].thresholds = Thresholds {
        hash_entries: entries,
        hash_value: value,
        list_size: entries.max(1) as i64,
        set_integers: entries,
        sorted_set_entries: entries,
        sorted_set_value: value,
        ..Thresholds::default()
    };
    cluster
}

/// Runs a command and returns the lines of its reply that all replicas must agree on.
fn reply(cluster: &mut Cluster, template: &str, args: &[String]) -> Vec<String> {
    cluster.now.0 += 1;
    let reply = String::from_utf8(cluster.execute(args).0).unwrap();
    let mut lines: Vec<String> = reply.lines().map(str::to_owned).collect();
    if UNORDERED.contains(&template) {
        lines.sort();
    } else if RANDOM.contains(&template) {
        lines.truncate(1);
    }
    lines
}

/// Returns the digest with which replicas are compared.
fn digest(cluster: &mut Cluster) -> quorate_store::tables::DigestStep {
    let tables = &mut cluster.partitions[0];
    tables.begin(cluster.now, Access::Write);
    tables.begin_digest(quorate_base::slots::SlotRange::ALL, &[]);
    loop {
        match tables.verifier.step(&mut tables.keyspace, &mut Vec::new()) {
            quorate_store::tables::DigestStep::Advanced(_) => {}
            done => return done,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: run .ci/extended exhaustive"]
    fn replicas_with_different_thresholds_agree(
        commands in prop::collection::vec(
            (
                prop::sample::select([ORDERED, UNORDERED, RANDOM].concat()),
                prop::array::uniform16(0..840_usize),
            ),
            100..200,
        ),
    ) {
        let mut replicas = [replica(0, 0), replica(3, 8), replica(128, 64), replica(1_000, 1_000)];
        for (template, picks) in commands {
            let args = expand(template, &picks);
            let [first, others @ ..] = replicas.each_mut().map(|one| reply(one, template, &args));
            for other in others {
                prop_assert_eq!(&first, &other, "{:?}", args);
            }
        }
        let digests = replicas.each_mut().map(digest);
        prop_assert_eq!(digests, [digests[0]; 4]);
    }
}
