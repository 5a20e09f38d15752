//! Real Redis and Valkey servers for the migration tests, and sample data of every type and
//! encoding. `.ci/install` provides the programs, and `.ci/run processes` runs these tests.

use crate::harness::{Client, Process, Protocol, TIMEOUT, eventually, free_port};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// The program names of the servers. Only Redis 7.0 lacks field expiry.
pub const REDIS_7: &str = "redis-server";
pub const REDIS_8: &str = "redis-server-8";
pub const VALKEY: &str = "valkey-server";
pub const PROGRAMS: [&str; 3] = [REDIS_7, REDIS_8, VALKEY];

/// The expiry time of the sample keys and fields, in Unix milliseconds: the year 2100.
pub const EXPIRY: u64 = 4_102_444_800_000;

/// A database other than 0 that [`Source::fill`] writes to.
pub const OTHER_DATABASE: u8 = 5;

/// The sample function library. `FCALL sample_echo 0 x` returns `x`.
pub const LIBRARY: &str =
    "#!lua name=sample\nredis.register_function('sample_echo', function(_, a) return a[1] end)";

/// A running server with its own directory. It is killed when dropped.
pub struct Source {
    pub port: u16,
    pub process: Process,
    program: &'static str,
    dir: TempDir,
}

impl Source {
    /// Starts an empty server that saves only on request and allows `DEBUG`.
    pub fn start(program: &'static str) -> Source {
        Source::start_with(program, &[])
    }

    /// Starts an empty server with further options, such as `["--requirepass", "secret"]`.
    pub fn start_with(program: &'static str, options: &[&str]) -> Source {
        Source::start_in(TempDir::new().unwrap(), program, options)
    }

    /// Starts a server from a copy of an RDB file. Panics with its log if it rejects the file.
    pub fn load(program: &'static str, file: &Path) -> Source {
        let dir = TempDir::new().unwrap();
        std::fs::copy(file, dir.path().join("dump.rdb")).expect("the RDB file");
        Source::start_in(dir, program, &[])
    }

    fn start_in(dir: TempDir, program: &'static str, options: &[&str]) -> Source {
        let port = free_port();
        let mut command = Command::new(program);
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
        command.args(["--logfile", "log", "--enable-debug-command", "yes"]);
        command.args(["--repl-diskless-sync-delay", "0"]).args(options);
        command.current_dir(dir.path()).stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.spawn().unwrap_or_else(|error| panic!("{program}: {error}"));
        let mut source = Source { port, process: Process::adopt(child), program, dir };
        eventually("the server has loaded its data", TIMEOUT, || {
            assert!(source.process.exit_status().is_none(), "{program} exited: {}", source.log());
            let reply = Client::connect(port, Protocol::Resp2).ok()?.call("PING");
            (reply == "PONG" || reply.starts_with("-NOAUTH")).then_some(())
        });
        source
    }

    /// Starts a Redis Cluster of three primaries, and waits until it serves all slots.
    pub fn start_cluster(program: &'static str) -> [Source; 3] {
        let buses = [(); 3].map(|()| free_port().to_string());
        let shards = buses.each_ref().map(|bus| {
            Source::start_with(program, &["--cluster-enabled", "yes", "--cluster-port", bus])
        });
        for (at, slots) in ["0 5460", "5461 10922", "10923 16383"].into_iter().enumerate() {
            let mut client = shards[at].connect();
            assert_eq!(client.call(&format!("CLUSTER ADDSLOTSRANGE {slots}")), "OK");
            assert_eq!(client.call(&format!("CLUSTER SET-CONFIG-EPOCH {}", at + 1)), "OK");
            for (other, bus) in shards.iter().zip(&buses).take(at) {
                let meet = format!("CLUSTER MEET 127.0.0.1 {} {bus}", other.port);
                assert_eq!(client.call(&meet), "OK");
            }
        }
        for mut client in shards.iter().map(Source::connect) {
            eventually("the Redis Cluster forms", TIMEOUT, || {
                client.call("CLUSTER INFO").contains("cluster_state:ok").then_some(())
            });
        }
        shards
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.port, Protocol::Resp2).expect("the server accepts connections")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Runs `SAVE` and returns the path of the RDB file, which is deleted with the server.
    pub fn save(&self) -> PathBuf {
        assert_eq!(self.connect().call("SAVE"), "OK");
        self.dir.path().join("dump.rdb")
    }

    /// Writes the sample data with [`fill`], including field expiry if the server supports it.
    pub fn fill(&self) {
        fill(&mut self.connect(), self.program != REDIS_7);
    }
}

/// Writes [`samples`] and [`LIBRARY`] to database 0 of any server, and two keys to
/// [`OTHER_DATABASE`].
pub fn fill(client: &mut Client, with_field_expiry: bool) {
    let mut lines = samples(with_field_expiry);
    lines.push(format!("SELECT {OTHER_DATABASE}"));
    lines.extend(["SET string:short other", "RPUSH other:list a b", "SELECT 0"].map(String::from));
    for (line, reply) in lines.iter().zip(client.pipeline(&lines)) {
        assert!(!reply.starts_with('-'), "{line:.100}: {reply}");
    }
    client.query(&["SET", "string:empty", ""]).unwrap();
    client.query(&["SET", "string:\0 binary\r\n", "\0\r\n\u{ff}"]).unwrap();
    client.query(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
}

/// Writes [`samples`] to the shards of a Redis Cluster that own them, and [`LIBRARY`] to all.
pub fn fill_cluster(shards: &[Source]) {
    for shard in shards {
        let (mut client, lines) = (shard.connect(), samples(shard.program != REDIS_7));
        for (line, reply) in lines.iter().zip(client.pipeline(&lines)) {
            assert!(!reply.starts_with('-') || reply.starts_with("-MOVED"), "{line:.100}: {reply}");
        }
        client.query(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
    }
}

/// Returns single-key commands that create a value of every type in every encoding. Each key is
/// named `TYPE:VARIANT`, for example `set:intset16`.
pub fn samples(with_field_expiry: bool) -> Vec<String> {
    let many = |count: usize, element: &dyn Fn(usize) -> String| {
        (0..count).map(element).collect::<Vec<_>>().join(" ")
    };
    // The integers cover every width of a listpack entry.
    let mixed = "a 0 127 -4096 32767 -8388608 2147483647 -9223372036854775808 007 1.5";
    let long = "x".repeat(9_000);
    let mut lines = vec![
        "SET string:short hello".to_owned(),
        "SET string:int8 -7".into(),
        "SET string:int16 30000".into(),
        "SET string:int32 -2000000000".into(),
        "SET string:int64 9223372036854775807".into(),
        format!("SET string:compressed {}", "ab".repeat(40_000)),
        format!("SET string:expiring soon PXAT {EXPIRY}"),
        "SETBIT string:bitmap 1000 1".into(),
        format!("PFADD hll:sparse {}", many(50, &|n| format!("e{n}"))),
        format!("PFADD hll:dense {}", many(4_000, &|n| format!("e{n}"))),
        format!("RPUSH list:listpack {mixed}"),
        format!("RPUSH list:quicklist {}", many(3_000, &|n| format!("element-{n}"))),
        format!("RPUSH list:plain a {long} b"),
        format!("PEXPIREAT list:plain {EXPIRY}"),
        "SADD set:intset16 1 -2 3".into(),
        "SADD set:intset32 1 -70000".into(),
        "SADD set:intset64 1 5000000000".into(),
        format!("SADD set:listpack {mixed}"),
        format!("SADD set:hashtable {}", many(1_500, &|n| format!("member-{n}"))),
        format!("HSET hash:listpack {mixed}"),
        format!("HSET hash:hashtable long {long} {}", many(1_500, &|n| format!("f{n} {}", n * n))),
        "ZADD zset:listpack 1 a 0.1 b -inf c inf d 1e100 e 3 12 1 tie".into(),
        format!("ZADD zset:skiplist {}", many(1_500, &|n| format!("{} m{n}", n as f64 / 7.0))),
        "GEOADD zset:geo 13.361389 38.115556 Palermo 15.087269 37.502669 Catania".into(),
        "XGROUP CREATE stream:empty waiting $ MKSTREAM".into(),
        "XADD stream:drained 7-7 f v".into(),
        "XDEL stream:drained 7-7".into(),
    ];
    // 250 entries span three nodes. Every tenth entry has other fields than its node's first.
    lines.extend((0..250).map(|n| {
        let extra = if n % 10 == 9 { " extra yes" } else { "" };
        format!("XADD stream:groups {}-{} name job{n} n {n}{extra}", 1 + n / 2, n % 2)
    }));
    let groups = [
        "XGROUP CREATE stream:groups workers 0",
        "XGROUP CREATE stream:groups late $",
        "XGROUP CREATECONSUMER stream:groups workers idle",
        "XREADGROUP GROUP workers ann COUNT 5 STREAMS stream:groups >",
        "XREADGROUP GROUP workers bob COUNT 3 STREAMS stream:groups >",
        "XACK stream:groups workers 1-0",
        "XCLAIM stream:groups workers bob 0 1-1 RETRYCOUNT 4",
        // 2-0 stays pending after its deletion.
        "XDEL stream:groups 2-0 60-1",
    ];
    lines.extend(groups.map(String::from));
    if with_field_expiry {
        lines.extend([
            "HSET hash:expiring-listpack a 1 b 2 c 3".to_owned(),
            format!("HPEXPIREAT hash:expiring-listpack {EXPIRY} FIELDS 1 a"),
            format!("HPEXPIREAT hash:expiring-listpack {} FIELDS 1 b", EXPIRY + 5_000),
            format!("HSET hash:expiring-hashtable {}", many(1_500, &|n| format!("f{n} v{n}"))),
            format!("HPEXPIREAT hash:expiring-hashtable {EXPIRY} FIELDS 2 f1 f700"),
            format!("HPEXPIREAT hash:expiring-hashtable {} FIELDS 1 f2", EXPIRY + 5_000),
        ]);
    }
    lines
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn samples_cover_the_encodings_of_every_server() {
    for program in PROGRAMS {
        let source = Source::start(program);
        source.fill();
        let loaded = Source::load(program, &source.save());
        for key in ["set:intset64", "set:hashtable", "hash:listpack", "zset:skiplist"] {
            let encoding = loaded.connect().call(&format!("OBJECT ENCODING {key}"));
            assert!(key.contains(encoding.trim_matches('"')), "{program}: {key} is {encoding}");
        }
    }
    let shards = Source::start_cluster(REDIS_7);
    fill_cluster(&shards);
    assert!(shards.iter().all(|shard| shard.connect().call("DBSIZE") != "0"));
}
