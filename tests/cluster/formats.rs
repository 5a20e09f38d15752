//! The data directories and archives of all releases must stay readable.
//!
//! `tests/formats/VERSION.tar.gz` has those of one node, and the replies that the node gave to
//! [`READS`]. `QUORATE_WRITE_FORMATS=1` adds the file for the current version, unless it exists.
//! `cluster-version-1.tar.gz` is from the last build without search.

use crate::harness::{Client, Cluster, Process, Protocol, TIMEOUT, eventually, run, show};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const SETTINGS: &str = "cluster: formats
threads: 1
replication: { segment: 1mb }
archive: { url: archive, key_file: archive.key }
tables:
  - { index: 2, mode: eventual, replicas: 1 }
  - { index: 3, mode: eventual, replicas: 1, conflict: merge }
";

/// Writes every type in its small and its large encoding. `@` is a prefix for the keys.
const WRITES: &str = "SELECT 0; SET @string text; SET @integer 7; SET @expiring 1 PXAT 7000000000000
SETRANGE @long 300000 end; SETBIT @bits 9 1; PFADD @sketch a b c; GEOADD @places 13 52 berlin
RPUSH @list a 2 c; HSET @hash a 1 b text; SADD @integers 1 2 3; SADD @set a b; ZADD @sorted 1.5 a 2 b
HSETEX @fields PXAT 7000000000000 FIELDS 1 a 1; MSET @one 1 @two 2; SET @deleted 1; DEL @deleted
XADD @stream 1-1 a 1; XADD @stream 2-1 b 2; XGROUP CREATE @stream group 0
XREADGROUP GROUP group ann COUNT 1 STREAMS @stream >
EVAL for/n=1,600/do/redis.call('rpush',KEYS[1],string.rep('x',30)..n)/end 1 @long-list
EVAL for/n=1,600/do/redis.call('hset',KEYS[1],'f'..n,n)/end 1 @large-hash
EVAL for/n=1,600/do/redis.call('sadd',KEYS[1],'m'..n)/end 1 @large-set
EVAL for/n=1,600/do/redis.call('zadd',KEYS[1],n,'m'..n)/end 1 @large-sorted
JSON.SET @document $ [1,[true]]; BF.ADD @filter a; FT.CREATE @index PREFIX 1 @ SCHEMA b TEXT; FT.ALIASADD @alias @index
SELECT 2; SET @cart book; SELECT 3; INCRBY @counter 5; SADD @tags a b; SET @register x";

const READS: &str = "SELECT 0; DBSIZE; MGET @string @integer @one @two @deleted; PEXPIRETIME @expiring
GETRANGE @long 300000 -1; BITPOS @bits 1; PFCOUNT @sketch; GEOHASH @places berlin; LRANGE @list 0 -1
HMGET @hash a b; SORT @integers; SORT @set ALPHA; ZRANGE @sorted 0 -1 WITHSCORES
HPEXPIRETIME @fields FIELDS 1 a; XRANGE @stream - +; XPENDING @stream group
LINDEX @long-list 599; HLEN @large-hash; HGET @large-hash f7; SCARD @large-set; ZRANK @large-sorted m77
JSON.GET @document; BF.MEXISTS @filter a b; FT.SEARCH @alias text NOCONTENT
FCALL answer 0; ACL GETUSER ann; CONFIG GET slowlog-max-len
SELECT 2; GET @cart; SELECT 3; GET @counter; SCARD @tags; GET @register";

/// Returns the commands of a text above for one prefix. Within a word, `/` stands for a space.
fn commands(text: &str, prefix: &str) -> Vec<Vec<String>> {
    let word = |word: &str| word.replace('/', " ").replace('@', prefix);
    text.split([';', '\n']).map(|line| line.split_whitespace().map(word).collect()).collect()
}

fn samples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats")
}

fn tar(option: &str, file: &Path, dir: &Path, members: &[&str]) {
    let status =
        Command::new("tar").arg(option).arg(file).arg("-C").arg(dir).args(members).status();
    assert!(status.unwrap().success());
}

/// A node whose data and archive are in one directory.
struct Node {
    process: Process,
    client: Client,
    url: String,
}

impl Node {
    fn start(dir: &Path) -> Node {
        let (port, file) = (Cluster::new(1).ports(1).client, dir.join("cluster.yaml"));
        let nodes = format!("nodes: [{{ id: 1, host: 127.0.0.1, client: {port} }}]");
        fs::write(&file, format!("{SETTINGS}{nodes}")).unwrap();
        fs::write(dir.join("archive.key"), "a public key, which only this test uses").unwrap();
        let args = ["node", "--id", "1", "--config", file.to_str().unwrap()];
        let process = Process::start(&args, &dir.join("log"));
        let client = eventually("the node serves", TIMEOUT, || {
            let mut client = Client::connect(port, Protocol::Resp2).ok()?;
            client.query(&["DBSIZE"]).is_ok().then_some(client)
        });
        Node { process, client, url: format!("redis://127.0.0.1:{port}") }
    }

    #[track_caller]
    fn admin(&self, words: &[&str]) -> String {
        let (code, out, err) = run(&[&["admin", "--url", &self.url], words].concat());
        assert_eq!(code, Some(0), "{words:?}: {out}{err}");
        out
    }

    /// Runs commands that must succeed, and returns each with its reply.
    fn call_all(&mut self, text: &str, prefix: &str) -> String {
        let call = |words: Vec<String>| {
            let reply = self.client.query(&words);
            assert!(reply.is_ok(), "{words:?}: {reply:?}");
            format!("{}\t{}\n", words.join(" "), show(&reply))
        };
        commands(text, prefix).into_iter().map(call).collect()
    }
}

/// Returns whether the archive in `dir` has an audit record of `action`.
fn is_archived(dir: &Path, action: &str) -> bool {
    let [archive, key] =
        ["archive", "archive.key"].map(|name| dir.join(name).display().to_string());
    run(&["admin", "audit", "--archive", &archive, "--key-file", &key]).1.contains(action)
}

/// Writes one set of keys into a snapshot, and another into the log after it.
fn write_sample(file: &Path) {
    let dir = TempDir::new().unwrap();
    let mut node = Node::start(dir.path());
    node.call_all(WRITES, "snapshot:");
    node.admin(&["snapshot"]);
    let snapshots = dir.path().join("data/node-1/snapshots");
    eventually("there is a snapshot", TIMEOUT, || {
        fs::read_dir(&snapshots)
            .ok()?
            .flatten()
            .find(|one| one.path().extension() == Some("snapshot".as_ref()))
    });
    node.call_all(WRITES, "log:");
    let library = "#!lua name=sample\nredis.register_function('answer', function() return 42 end)";
    node.client.query(&["FUNCTION", "LOAD", library]).unwrap();
    node.call_all(
        "ACL SETUSER ann on >pw ~a:* +get; CONFIG SET slowlog-max-len 77; SELECT 9; FLUSHDB",
        "",
    );
    let replies = ["snapshot:", "log:"].map(|prefix| node.call_all(READS, prefix)).concat();
    fs::write(dir.path().join("replies"), replies).unwrap();
    eventually("everything is archived", TIMEOUT, || {
        is_archived(dir.path(), "flushdb").then_some(())
    });
    node.process.signal("TERM");
    assert!(node.process.wait().success());
    tar("-czf", file, dir.path(), &["archive", "archive.key", "data", "replies"]);
}

#[test]
fn files_of_every_release_are_still_readable() {
    let own = samples().join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz"));
    if std::env::var_os("QUORATE_WRITE_FORMATS").is_some() && !own.exists() {
        write_sample(&own);
    }
    assert!(own.exists(), "add {} with QUORATE_WRITE_FORMATS=1", own.display());
    for sample in fs::read_dir(samples()).unwrap().map(|entry| entry.unwrap().path()) {
        let [old, new] = [(); 2].map(|()| TempDir::new().unwrap());
        tar("-xzf", &sample, old.path(), &["--no-same-owner"]);
        let replies = fs::read_to_string(old.path().join("replies")).unwrap();
        let check = |node: &mut Node| {
            for (command, reply) in replies.lines().filter_map(|line| line.split_once('\t')) {
                assert_eq!(node.client.call(command), reply, "{sample:?}: {command}");
            }
        };

        let mut restored = Node::start(new.path());
        let [archive, key] =
            ["archive", "archive.key"].map(|name| old.path().join(name).display().to_string());
        restored.admin(&["restore", &archive, "--key-file", &key, "--users", "--settings"]);
        check(&mut restored);
        assert!(is_archived(old.path(), "acl|setuser ann"));

        let mut reopened = Node::start(old.path());
        check(&mut reopened);
        assert!(reopened.admin(&["audit"]).contains("function|load sample"));
        reopened.call_all("SWAPDB 8 9", "");
        eventually("the archive continues", TIMEOUT, || {
            is_archived(old.path(), "swapdb").then_some(())
        });
    }
}
