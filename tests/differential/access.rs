//! Compares access control with redis-server: command categories, random ACL rules and the
//! resulting permissions.

use crate::env_number;
use crate::generator::{Generator, names};
use crate::harness::{Client, Cluster, Process, Protocol, show};
use crate::sides::{Sides, start_redis};
use quorate_commands::argv::ArgvBuf;
use quorate_commands::spec;
use quorate_testkit::rng::SeededRng;
use std::collections::BTreeSet;

/// One connection to Quorate and one to Redis.
struct Pair([Client; 2]);

impl Pair {
    /// Starts both sides and returns two pairs, connected to different Quorate nodes. Returns
    /// `None` if redis-server is not installed.
    fn start() -> Option<([Pair; 2], Cluster, Process)> {
        if !Sides::can_start() {
            eprintln!("SKIPPED: redis-server-8 is not installed");
            return None;
        }
        let (cluster, (port, redis)) =
            (Cluster::start_in_memory_with("insecure: true\n"), start_redis());
        let pair = |id| {
            Pair([
                cluster.connect(id),
                Client::connect(port, Protocol::Resp2).expect("redis-server"),
            ])
        };
        Some(([pair(2), pair(3)], cluster, redis))
    }

    fn request(&mut self, args: &[&str]) -> [String; 2] {
        // Redis shows this flag even if it was never set. Quorate always validates payloads.
        let shown = |client: &mut Client| show(&client.query(args));
        let without_flag = |text: String| {
            text.replace(" \"sanitize-payload\"", "").replace(" sanitize-payload", "")
        };
        self.0.each_mut().map(shown).map(without_flag)
    }

    #[track_caller]
    fn assert_same(&mut self, args: &[&str]) -> String {
        let [ours, theirs] = self.request(args);
        assert_eq!(ours, theirs, "{args:?}");
        ours
    }

    fn names(&mut self, args: &[&str]) -> [BTreeSet<String>; 2] {
        self.0
            .each_mut()
            .map(|client| redis::from_redis_value(client.query(args).unwrap()).unwrap())
    }

    fn common(&mut self, args: &[&str]) -> BTreeSet<String> {
        let [ours, theirs] = self.names(args);
        &ours & &theirs
    }
}

#[test]
fn command_categories_match_redis() {
    let Some(([mut pair, _], _cluster, _redis)) = Pair::start() else { return };
    let [ours, theirs] = pair.names(&["ACL", "CAT"]);
    // The reference server has no modules.
    assert_eq!(&ours ^ &theirs, ["array", "bloom", "json", "search"].map(String::from).into());
    let known = pair.common(&["COMMAND", "LIST"]);
    assert!(known.len() > 300);
    for category in pair.common(&["ACL", "CAT"]) {
        let [ours, theirs] = pair.names(&["ACL", "CAT", &category]);
        assert_eq!(&(&ours ^ &theirs) & &known, BTreeSet::new(), "@{category}");
    }
}

const OTHER_RULES: &str = "allkeys resetkeys allchannels resetchannels allcommands nocommands clearselectors &a* &b \
    >other <other #12 +select|1 +GET|k1 -get|a +config|nothing +config|get|a +nothing +@nothing %X~a (on) (+get what";

/// Commands that the generator does not produce.
const OTHER_COMMANDS: &str = "publish a1 b,publish c a1,spublish b a,subscribe b a2 c,psubscribe a*,psubscribe a1*,\
    ssubscribe c,sunsubscribe c,select 1,select 2,config get a,client id,acl whoami,eval a 1 k1,eval_ro a 2 k1 k2,hello";

fn rule(rng: &mut SeededRng, commands: &[&str], categories: &[&str]) -> String {
    let sign = rng.pick(&["+", "+", "-"]);
    match rng.below(12) {
        0..3 => format!("{sign}@{}", rng.pick(categories)),
        3..5 => format!("{sign}{}", rng.pick(commands)),
        5..10 => [
            rng.pick(&["~", "%R~", "%W~", "%rw~"]),
            rng.pick(&["k*", "*[0-2]", "?1", "[^k]*", "*[3-9]", "?*"]),
        ]
        .concat(),
        10 => format!("(+@{} {} &c)", rng.pick(categories), rng.pick(&["~*1", "%R~?*", "%W~?*"])),
        _ => rng.pick(&OTHER_RULES.split(' ').collect::<Vec<_>>()).to_owned(),
    }
}

/// Returns whether the `ACL DRYRUN` results may differ: the request is too malformed to locate its
/// keys, or it sorts by pattern. Redis checks permissions for these cases only when it executes the
/// command.
fn may_differ(args: &[&str], ours: &str, admin: &mut Pair) -> bool {
    let argv = ArgvBuf::from_iter(args);
    let finds_keys = spec::find(argv.argv())
        .and_then(|spec| spec.data())
        .is_some_and(|data| data.visit_keys.is_some());
    ours.contains("option of SORT") || finds_keys && admin.0[0].query(args).is_err()
}

#[test]
fn random_acl_rules_match_redis() {
    let Some(([mut admin, mut user], _cluster, _redis)) = Pair::start() else { return };
    let seed = env_number("QUORATE_DIFFERENTIAL_SEED", 1) as u64;
    let (known, categories) = (admin.common(&["COMMAND", "LIST"]), admin.common(&["ACL", "CAT"]));
    let [commands, categories] =
        [&known, &categories].map(|names| names.iter().map(String::as_str).collect::<Vec<_>>());
    let generated = names().filter(|name| known.contains(&name.to_lowercase())).collect();
    let (mut rng, mut generator) = (SeededRng::new(seed), Generator::new(seed, &generated));
    let (mut allowed, mut denied) = (0, 0);
    for _ in 0..100 {
        admin.assert_same(&[
            "ACL",
            "SETUSER",
            "u",
            "reset",
            "on",
            ">pw",
            rng.pick(&["+@all", "+@all", "+@fast"]),
        ]);
        for _ in 0..4 {
            let rules = [(); 2].map(|()| rule(&mut rng, &commands, &categories)).join(" ");
            // Redis silently drops a selector that is still open when the next one starts.
            // Quorate rejects it.
            if rules.starts_with("(+get (") {
                continue;
            }
            admin.assert_same(
                &["ACL", "SETUSER", "u"].into_iter().chain(rules.split(' ')).collect::<Vec<_>>(),
            );
        }
        user.assert_same(&["AUTH", "u", "pw"]);
        let requests = generator.round(150).into_iter().flat_map(|step| step.requests);
        let requests: Vec<Vec<String>> = requests
            .filter_map(|args| {
                args.into_iter()
                    .map(|arg| String::from_utf8(arg).ok().filter(|arg| !arg.contains('\0')))
                    .collect()
            })
            .collect();
        let requests =
            requests.iter().map(|args| args.iter().map(String::as_str).collect::<Vec<_>>());
        for args in requests.chain(OTHER_COMMANDS.split(',').map(|line| line.split(' ').collect()))
        {
            let [ours, theirs] = admin.request(&[&["ACL", "DRYRUN", "u"], &args[..]].concat());
            // Compare only 128 bytes, because a denial message truncates a long key.
            if !ours.bytes().take(128).eq(theirs.bytes().take(128)) {
                assert!(
                    may_differ(&args, &ours, &mut admin),
                    "{args:?}: {ours}, not {theirs}, for {:?}",
                    admin.request(&["ACL", "LIST"])
                );
            } else if ours.contains("no permissions") {
                assert!(user.assert_same(&args).contains("NOPERM"), "{args:?}");
                denied += 1;
            }
            allowed += usize::from(ours == "OK");
        }
    }
    assert!(allowed > 2_000 && denied > 2_000, "{allowed} allowed, {denied} denied");
}

#[test]
fn auth_and_acl_replies_match_redis() {
    let Some(([mut pair, _], _cluster, _redis)) = Pair::start() else { return };
    let lines = "auth a;auth default a;auth a b;auth a b c;acl list;acl getuser default;acl getuser a;acl whoami;\
        acl setuser a on >x >y ~a* %R~b %W~b %W~c &c* +@all -get (+get ~z*);acl getuser a;acl list;acl users;\
        acl deluser default;acl cat a;acl cat a b;acl genpass 0;acl genpass a;acl log a;acl log -1;acl log reset;\
        acl dryrun b get a;acl dryrun a b;acl dryrun a get;client kill user b;auth a y;acl whoami;get a;get z;\
        eval return(redis.call('get','a')) 0;eval return(redis.pcall('incr','c')) 0;\
        eval return(redis.call('publish','a','b')) 0;eval return(redis.acl_check_cmd('get','a')) 0;\
        eval return(redis.acl_check_cmd('get','z')) 0;sort a by b*;sort a get #;sort a by nosort;\
        multi;incr d;exec;acl setuser a off -exec;multi;exec;auth a x;config set requirepass x;reset;\
        get a;get;nothing;hello 3;hello 2 auth default y;multi;exec;auth y;auth x;acl deluser a b";
    for line in lines.split(';') {
        pair.assert_same(&line.split(' ').collect::<Vec<_>>());
    }
}
