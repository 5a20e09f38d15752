//! Tests of rules against crafted arguments, of declarations combined with ACL commands, and of
//! leases in a seeded simulation.

use super::edit::{Declarations, UsersEdit};
use super::lease::{Freshness, Rollout, UsersGossip, UsersLease};
use super::pattern::{AclPattern, Candidate};
use super::user::{DEFAULT, User, UserError};
use super::users::{Revision, UserMap, Users};
use proptest::prelude::*;
use quorate_base::ids::{NodeId, Now};
use quorate_commands::argv::ArgvBuf;
use quorate_commands::settings::SettingsChange;
use quorate_commands::spec;
use quorate_store::glob;
use quorate_testkit::clock::{Clock, MS};
use quorate_testkit::network::Network;
use quorate_testkit::rng::SeededRng;
use std::sync::Arc;

fn allows(rules: &str, command: &str) -> bool {
    let (user, words) =
        (User::parse(b"u", rules.as_bytes()).unwrap(), ArgvBuf::from_iter(command.split(' ')));
    user.rights().check(spec::find(words.argv()).unwrap(), words.argv()).is_ok()
}

/// Returns a map of users, given their names and rules.
fn users_with(rules: &[(&str, &str)]) -> UserMap {
    let parse = |(name, rules): &(&str, &str)| User::parse(name.as_bytes(), rules.as_bytes());
    let users = rules.iter().map(|user| parse(user).unwrap());
    users.map(|user| (user.name().clone(), Arc::new(user))).collect()
}

/// Returns the users after node 1 has started with these declarations.
fn after_start(before: &Users, rules: &[(&str, &str)]) -> Users {
    let declared = Declarations { users: users_with(rules), is_joining: false };
    UsersEdit::Declare.apply(before, NodeId(1), Some(&declared)).unwrap().0
}

fn after_edit(before: &Users, edit: UsersEdit) -> Users {
    edit.apply(before, NodeId(1), None).unwrap().0
}

fn after_copy(standby: &Users, primary: &Users) -> Users {
    let standby = Users::parse(&standby.text().0).unwrap();
    after_edit(&standby, UsersEdit::Follow(primary.clone().into()))
}

#[test]
fn standby_has_exactly_the_users_of_its_primary() {
    let file = [("default", "off"), ("app", "on >a +@all"), ("ops", "on >b +@all")];
    let first = after_start(&Users::default(), &file);
    let own = [file[0], file[1], ("ops", "on >c +@all"), ("local", "on >d")];
    for primary in [
        after_edit(&first, UsersEdit::Delete(ArgvBuf::from_iter(["app", "ops"]))),
        after_edit(&first, UsersEdit::Load(users_with(&file[..1]))),
        after_start(&first, &[file[0], file[2]]),
        after_start(&first, &[file[0], ("app", "off >a +@all"), ("ops", "on >new +get")]),
    ] {
        for declared in [&file[..], &own, &[]] {
            let standby = after_copy(&after_start(&Users::default(), declared), &first);
            let standby = after_copy(&standby, &primary);
            assert_eq!(standby.all(), primary.all());
            assert_eq!(after_start(&standby, declared), standby, "a restart changes nothing");
            assert_eq!(after_copy(&standby, &primary), standby, "nor does another copy");
        }
    }
}

#[test]
fn standby_notices_a_user_that_was_recreated_between_copies() {
    let first = after_start(&Users::default(), &[("default", "off"), ("app", "on >a")]);
    let deleted = after_edit(&first, UsersEdit::Delete(ArgvBuf::from_iter(["app"])));
    let primary = after_edit(&deleted, UsersEdit::Set(ArgvBuf::from_iter(["app", "on", ">b"])));
    let standby = after_copy(&Users::default(), &first);
    assert!(after_copy(&standby, &primary).has_replaced(b"app", &standby));
}

#[test]
fn open_primary_opens_only_a_standby_that_declares_no_password() {
    let protected = after_start(&Users::default(), &[("default", "off"), ("ops", "on >a +@all")]);
    let open = after_edit(&Users::default(), UsersEdit::Set(ArgvBuf::from_iter(["app"])));
    let standby = after_copy(&protected, &open);
    assert!(!standby.are_open() && standby.get(b"ops").and(standby.get(b"app")).is_some());
    assert!(after_copy(&after_copy(&Users::default(), &protected), &open).are_open());

    let limited = after_edit(&open, UsersEdit::Set(ArgvBuf::from_iter(["default", "-flushall"])));
    assert!(after_copy(&standby, &limited).authenticate(b"default", None).is_none());
}

#[test]
fn default_user_without_rights_protects_either_site() {
    let app = ("app", "on >a ~* +@all -@dangerous");
    let powerless = after_start(&Users::default(), &[("default", "on nopass ~* -@all +ping"), app]);
    assert!(!after_copy(&powerless, &Users::default()).are_open());

    let standby = after_start(&Users::default(), &[("default", "off"), app]);
    let primary = after_edit(&powerless, UsersEdit::Delete(ArgvBuf::from_iter(["app"])));
    assert!(after_copy(&standby, &primary).get(b"app").is_none());
}

#[test]
fn standby_loses_the_anonymous_access_that_its_primary_revokes() {
    let start = |rules| after_start(&Users::default(), &[("default", rules)]);
    let grant = UsersEdit::Set(ArgvBuf::from_iter(["default", "~*", "+@read"]));
    let (wide, narrow) = (start("on nopass ~* +@all -@dangerous"), start("on nopass +ping"));
    for (standby, primary) in [(&wide, wide.clone()), (&narrow, after_edit(&narrow, grant))] {
        let standby = after_copy(standby, &primary);
        let primary = after_start(&primary, &[("default", "on nopass +ping +info")]);
        assert_eq!(after_copy(&standby, &primary).all(), primary.all());
    }
}

#[test]
fn protected_standby_keeps_its_administrators_only_if_the_primary_has_none() {
    let (anonymous, admin) = (("default", "on nopass ~app:* +@all"), "on >a ~* +@all");
    let file = [("default", "off"), ("ops", admin), ("app", "on >b ~* +@read")];
    let standby = after_start(&Users::default(), &file);
    for (rules, keeps_own) in [("on >c +slowlog|get", true), (admin, false)] {
        let primary = after_start(&Users::default(), &[anonymous, ("other", rules)]);
        let standby = after_copy(&standby, &primary);
        assert_eq!(standby.get(b"ops").is_some(), keeps_own);
        assert!(standby.get(b"app").is_none());
        assert!(standby.authenticate(DEFAULT, None).is_none());
    }
}

#[test]
fn standby_keeps_its_protection_unchanged_while_its_primary_is_open() {
    for own in ["on >own ~* &* +@all", "on >own ~pub:* +get", "on nopass +ping", "off"] {
        let file = [("default", own), ("ops", "on >a +@all")];
        let first = after_start(&Users::default(), &file);
        let mut standby = first.clone();
        for rights in ["+@all", "+@all -@admin", "+get|secret"] {
            let rules = format!("on nopass ~* {rights}");
            let primary = after_start(&Users::default(), &[("default", &rules)]);
            standby = after_copy(&standby, &primary);
            assert_eq!(standby.all(), first.all(), "{own}, {rights}");
        }
    }
}

#[test]
fn standby_returns_to_its_anonymous_user_when_the_primary_drops_a_password() {
    let secured = after_start(&Users::default(), &[("default", "on >old ~* +@all")]);
    let file = [("default", "on nopass +ping")];
    let first = after_start(&Users::default(), &file);
    let standby = after_copy(&first, &secured);
    assert_eq!(standby.all(), secured.all());
    assert_eq!(after_copy(&standby, &Users::default()).all(), first.all());
}

#[test]
fn site_that_has_saved_an_open_default_user_follows_an_open_primary() {
    let saved = users_with(&[("default", "on nopass ~* &* +@all -flushall")]);
    let standby = after_edit(&Users::default(), UsersEdit::Saved(saved));
    assert!(after_copy(&after_copy(&standby, &Users::default()), &Users::default()).are_open());
}

#[test]
fn copied_users_that_a_promoted_site_has_saved_stay_revocable() {
    let (restricted, ops) = (("default", "on nopass +ping"), ("ops", "on >leaked ~* +@all"));
    let open = || UsersEdit::Set(ArgvBuf::from_iter(["default", "~*", "+@all"]));
    for default in [restricted, ("default", "on nopass ~* +@all")] {
        let primary = after_start(&Users::default(), &[default, ops]);
        let promoted = after_copy(&after_start(&Users::default(), &[restricted]), &primary);
        let demoted = after_edit(&promoted, UsersEdit::Saved(promoted.all().clone()));
        let primary = after_edit(&after_copy(&primary, &promoted), open());
        let primary = after_edit(&primary, UsersEdit::Delete(ArgvBuf::from_iter(["ops"])));
        assert_eq!(after_copy(&demoted, &primary).get(b"ops"), None, "{default:?}");
    }
}

#[test]
fn revoked_user_stays_out_after_the_record_has_overflowed() {
    let file = [("default", "off"), ("ops", "on >leaked ~* +@all")];
    let mut primary = after_start(&after_start(&Users::default(), &file), &[]);
    for number in 0..1100 {
        let rules = ["app", "resetpass", &format!(">{number}")];
        primary = after_edit(&primary, UsersEdit::Set(ArgvBuf::from_iter(rules)));
    }
    assert!(primary.get(b"default").is_some_and(|user| user.accepts(None)));
    assert_eq!(after_copy(&after_start(&Users::default(), &file), &primary).get(b"ops"), None);
}

#[test]
fn site_that_has_never_copied_drops_the_credentials_that_its_primary_has_revoked() {
    let file = [("default", "on >leaked +@all"), ("ops", "on +@all"), ("own", "on >own ~* +@all")];
    let primary = after_start(&Users::default(), &file[..2]);
    let primary = after_start(&primary, &[("default", "on nopass ~* +@read")]);
    // The record survives a promotion of another site.
    for primary in [&primary, &after_copy(&Users::default(), &primary)] {
        let standby = after_copy(&after_start(&Users::default(), &file), primary);
        let enabled = standby.all().values().filter(|user| user.is_on());
        assert_eq!(Vec::from_iter(enabled.map(|user| &**user.name())), [b"own"]);
    }
}

#[test]
fn revoked_passwords_stay_revoked_when_the_primary_admits_anonymous_clients() {
    let file = [("default", "on >leaked ~* +@all"), ("ops", "on >leaked ~* +@all")];
    let first = after_start(&Users::default(), &file);
    let open = ["default", "reset", "on", "nopass", "~*", "+@read"];
    let edited = after_edit(&first, UsersEdit::Set(ArgvBuf::from_iter(open)));
    let edited = after_edit(&edited, UsersEdit::Delete(ArgvBuf::from_iter(["ops"])));
    let declared = after_start(&first, &[("default", &open[2..].join(" "))]);
    let copied = after_copy(&first, &first);
    let demoted = edited.clone();
    for primary in [&edited, &declared] {
        for standby in [&copied, &demoted] {
            let standby = after_copy(standby, primary);
            assert!(standby.all().values().all(|user| !user.is_on()));
            assert_eq!(after_copy(&standby, primary), standby);

            // A changed declaration applies again, and so does none.
            for file in [&[("default", "on >new +@all")][..], &[]] {
                let standby = after_copy(&after_start(&standby, file), primary);
                let expected = users_with(file).into_values().next();
                assert_eq!(standby.get(DEFAULT), expected.as_ref().or(primary.get(DEFAULT)));
            }
        }
    }
}

#[test]
fn prefix_is_readable_only_if_all_its_keys_are() {
    let reads = |rules: &str| {
        User::parse(b"u", rules.as_bytes()).unwrap().rights().allow_reading_prefix(b"app:1")
    };
    assert!(["~*", "%R~*", "~app:*", "~app:1*", "(%R~a*)"].into_iter().all(reads));
    assert!(!["~app:1", "~app:?", "~*1", "~app:12*", "~app:*:a", "%W~*"].into_iter().any(reads));
}

#[test]
fn crafted_arguments_cannot_hide_a_key() {
    for command in [
        "sort a store secret by store alpha",
        "sort a store a store secret",
        "sort a limit 0 1 get secret*",
        "georadius a 0 0 1 m store a store secret",
        "xreadgroup noack group streams streams streams secret >",
        "pfmerge secret",
        "zunionstore a 2 a secret",
        "copy a secret db 1",
        "object encoding secret",
        "v.get secret",
        "cluster image 0 a 0",
    ] {
        assert!(allows("+@all ~*", command) && !allows("+@all ~a* ~streams", command), "{command}");
    }
    assert!(!allows("+@read +@write ~*", "cluster backup a"));
    assert!(!allows("+@all %W~a", "set a 1 get") && allows("+@all %W~a", "set a get"));
    for command in ["hgetex a fields 1 f", "hgetdel a fields 1 f", "getex a", "v.get a"] {
        assert!(!allows("+@all %W~a", command), "{command}");
    }
    assert!(
        allows("+@all ~*z", "get az")
            && !allows("+@all ~*z", &format!("get {}", "z".repeat(1 << 17)))
    );
    assert!(!allows("+@all ~a (+@all ~b)", "mget a b"), "a single selector must allow all keys");
}

#[test]
fn only_administrators_may_restore_native_formats() {
    for command in ["restore-native a 0 payload", "v.merge a record"] {
        assert!(allows("+@admin ~*", command), "{command}");
        for rules in ["+@write +@read +@keyspace +@string +restore ~*", "+@all -@admin ~*"] {
            assert!(!allows(rules, command), "{rules}: {command}");
        }
    }
}

#[test]
fn rules_may_name_unsupported_commands() {
    for name in quorate_commands::unsupported::names() {
        let rules = format!("+@all -{}", name.replace(' ', "|"));
        assert!(User::parse(b"u", rules.as_bytes()).is_ok(), "{rules}");
    }
}

#[test]
fn valkey_database_rules_are_accepted_only_if_they_restrict_nothing() {
    let parse = |rules: &str| User::parse(b"u", rules.as_bytes());
    let plain = parse("on ~a* +get (~b* +set)");
    assert!(plain.is_ok());
    assert_eq!(parse("on ~a* alldbs +get (~b* ALLDBS +set)"), plain);
    for rules in ["db=0", "DB=0,1", "resetdbs", "alldbs (+get db=1)"] {
        let error = parse(rules).unwrap_err().reply();
        assert!(error.contains("some databases is not supported"), "{rules}: {error}");
    }
}

proptest! {
    #[test]
    fn user_rules_round_trip(
        rules in prop::collection::vec(
            r"\(?(~|%R~|%W~|&|\+get\||\+@all|-@all|\+get|-get|\+@read|reset|>)[a*() \x0b\x0c]{0,2}\)?",
            0..12,
        ),
    ) {
        let mut user = User::new(b"u").unwrap();
        for rule in &rules {
            user = user.with([rule.as_bytes()]).unwrap_or(user);
        }
        prop_assert_eq!(User::parse(b"u", &user.rules()).map(|read| read.rules()), Ok(user.rules()));
    }
}

#[test]
fn largest_user_can_still_be_parsed() {
    let mut user = User::new(b"u").unwrap();
    while let Ok(larger) = user.with([&b"(+get ~a ~b ~c ~d ~e ~f ~g ~h)"[..]]) {
        user = larger;
    }
    assert_eq!(User::parse(b"u", &user.rules()), Ok(user));
    assert_eq!(User::parse(b"u", &[b'~'; 40_000]), Err(UserError::TooLarge));
}

proptest! {
    #[test]
    fn fast_pattern_match_agrees_with_glob(begin in "a{0,10}", pattern in r"[ab*?\[\]\\]{0,4}", key in "a{0,11}[ab\\x00*]{0,3}") {
        let (pattern, key) = ((begin + &pattern).into_bytes(), key.as_bytes());
        prop_assert_eq!(AclPattern::new(&pattern).matches(Candidate::new(key)), glob::matches(&pattern, key, false));
    }
}

#[test]
fn last_backup_is_serialised_but_is_not_an_override() {
    let (users, _) = UsersEdit::RecordBackup(17).apply(&Users::default(), NodeId(1), None).unwrap();
    let parsed = Users::parse(&users.text().0).unwrap();
    assert_eq!((parsed.last_backup(), parsed.revision().number), (17, 1));
    assert!(parsed == users && parsed.overrides().is_empty());
}

#[test]
fn overrides_are_versioned_and_serialised_with_the_users() {
    let configure = |users: &Users, name, value: Option<&str>, password: Option<&str>| {
        let (overrides, password) = (vec![(name, value.map(Into::into))], password.map(Into::into));
        let edit = UsersEdit::Configure(SettingsChange { overrides, password });
        edit.apply(users, NodeId(1), None).map(|(users, _)| users)
    };
    let first = configure(&Users::default(), "empty", Some(""), None).unwrap();
    let second = configure(&first, "words", Some(" a  b "), Some("pw")).unwrap();
    assert_eq!((second.revision().number, second.overrides().len()), (2, 2));
    assert!(first.are_open() && !second.are_open());
    assert_eq!(Users::parse(&second.text().0).as_ref(), Some(&second));
    assert_eq!(configure(&second, "empty", Some(""), None).as_ref(), Ok(&second));
    assert_eq!(configure(&second, "words", None, None).unwrap().overrides(), first.overrides());
    assert!(configure(&second, "words", Some("a\nuser thief on nopass"), None).is_err());

    let (loaded, _) = UsersEdit::Load(UserMap::new()).apply(&second, NodeId(1), None).unwrap();
    assert_eq!(loaded.overrides(), second.overrides(), "ACL LOAD changes only users");
}

#[test]
fn only_an_edited_declaration_changes_a_user() {
    let ann = |rules: &str| Arc::new(User::parse(b"ann", rules.as_bytes()).unwrap());
    let mut users = Users::default();
    let mut step = |node, declared: &str, command: &str| {
        let declared =
            UserMap::from_iter((!declared.is_empty()).then(|| (b"ann"[..].into(), ann(declared))));
        let is_joining = command == "join";
        let edit = if command.is_empty() || is_joining {
            UsersEdit::Declare
        } else {
            UsersEdit::Set(ArgvBuf::from_iter(["ann", command]))
        };
        let declared = Declarations { users: declared, is_joining };
        users = edit.apply(&users, NodeId(node), Some(&declared)).unwrap().0;
        assert_eq!(Users::parse(&users.text().0).as_ref(), Some(&users));
        users.get(b"ann").cloned()
    };
    assert_eq!(step(1, "~a", "+get"), Some(ann("~a +get")));
    assert_eq!(step(2, "~a", ""), Some(ann("~a +get")), "another node starts");
    assert_eq!(step(1, "~b", "+set"), Some(ann("~b +set")));
    assert_eq!(step(2, "~a", ""), Some(ann("~b +set")), "the node still has the old file");
    assert_eq!(step(2, "~b", ""), Some(ann("~b +set")), "the node receives the new file");
    assert_eq!(step(2, "~a", ""), Some(ann("~a")), "the edit is reverted");
    assert_eq!(step(3, "~old", "join"), Some(ann("~a")), "a node joins with an old file");
    assert_eq!(step(3, "~old", ""), Some(ann("~a")), "that node restarts");
    assert_eq!(step(3, "~c", ""), Some(ann("~c")), "its file is edited");
    assert_eq!(step(3, "~old", "join"), Some(ann("~c")), "the node is replaced");
    assert_eq!(step(3, "", "join"), Some(ann("~c")), "the replacement declares nothing");
    assert_eq!(step(1, "", ""), None);
}

#[test]
fn file_already_loaded_elsewhere_is_not_reapplied() {
    let file = |names: &[&[u8]]| -> UserMap {
        names.iter().map(|name| ((*name).into(), Arc::new(User::new(name).unwrap()))).collect()
    };
    let (old, new) = (file(&[b"bob"]), file(&[b"bob", b"ann"]));
    let mut users = Users::default();
    let mut has_ann = |node, declared: Option<&UserMap>, edit: UsersEdit| {
        let declared =
            declared.map(|users| Declarations { users: users.clone(), is_joining: false });
        users = edit.apply(&users, NodeId(node), declared.as_ref()).unwrap().0;
        assert_eq!(Users::parse(&users.text().0).as_ref(), Some(&users));
        users.get(b"ann").is_some()
    };
    assert!(![1, 2].into_iter().any(|node| has_ann(node, Some(&old), UsersEdit::Declare)));
    assert!(has_ann(1, None, UsersEdit::Load(new.clone())));
    assert!(!has_ann(1, None, UsersEdit::Delete(ArgvBuf::from_iter(["ann"]))));
    for n in 0..100 {
        assert!(!has_ann(1, None, UsersEdit::Saved(file(&[format!("u{n}").as_bytes()]))));
    }
    assert!(!has_ann(1, None, UsersEdit::Saved(old.clone())));
    assert!(!has_ann(2, Some(&new), UsersEdit::Declare), "the node starts with the loaded users");
    assert!(has_ann(1, Some(&new), UsersEdit::Declare), "the saved file is edited");
}

#[test]
fn wiped_node_and_stale_node_do_not_form_a_quorum() {
    let (now, stale) = (Now::default().plus(1), Revision { number: 1, fingerprint: 0 });
    let mut wiped = UsersLease::new([1, 3].map(NodeId).into_iter(), Revision::default());
    let answer = UsersGossip { response: Some((1, 1)), ..wiped.gossip(stale, None) };
    wiped.on_gossip(NodeId(3), &answer, stale, now);
    wiped.on_catalog_response(now, false);
    assert_eq!((wiped.counts_for_quorum(), wiped.deadlines().at(now)), (false, Freshness::Unknown));
    wiped.on_gossip(NodeId(1), &answer, stale, now);
    assert_eq!(
        (wiped.counts_for_quorum(), wiped.deadlines().at(now)),
        (true, Freshness::Confirmed)
    );
}

#[test]
fn lease_counts_only_voters_that_know_of_no_later_change() {
    let (now, known) = (Now::default().plus(1), Revision { number: 1, fingerprint: 0 });
    let mut lease = UsersLease::new([2, 3].map(NodeId).into_iter(), known);
    let members =
        [(1, true), (2, true), (3, true), (4, false)].map(|(id, votes)| (NodeId(id), votes));
    lease.set_members(NodeId(1), members.into_iter(), 7);
    let response = UsersGossip { response: Some((1, 1)), ..lease.gossip(known, None) };
    lease.on_gossip(NodeId(4), &response, known, now);
    lease.on_gossip(NodeId(3), &UsersGossip { voters_revision: 8, ..response.clone() }, known, now);
    assert_ne!(lease.deadlines().at(now), Freshness::Confirmed);
    lease.on_gossip(NodeId(2), &response, known, now);
    assert_eq!(lease.deadlines().at(now), Freshness::Confirmed);
}

/// Simulates five nodes with delayed and lost gossip. Returns whether any node held a valid lease
/// while missing an acknowledged change. `speedup` is the factor by which a node overstates how
/// long a change has waited.
fn serves_stale_users(seed: u64, speedup: u64) -> bool {
    let mut rng = SeededRng::new(seed);
    let others = |own: usize| (0..5).filter(move |other| *other != own);
    let id = |node: usize| NodeId(node as u16);
    let mut nodes: Vec<_> =
        (0..5).map(|own| UsersLease::new(others(own).map(id), Revision::default())).collect();
    let clocks = [0, 1, 2, 3, 4].map(|node: u64| {
        let mut clock = Clock::starting_at(node * 7_000 * MS);
        clock.mono_drift = 20 * node.cast_signed() - 40;
        clock.wall_drift = clock.mono_drift;
        clock
    });
    let (mut network, mut side) = (Network::<(), (usize, usize, UsersGossip)>::default(), 0);
    let (mut acknowledged, mut change) = (Revision::default(), None);
    for ms in (0..120_000).step_by(50) {
        let now = |node: usize| clocks[node].at(ms * MS);
        if rng.one_in(80) {
            side = rng.below(32);
        }
        for from in (0..5).filter(|_| ms % 500 == 0) {
            nodes[from].begin_round(now(from));
            let gossip = nodes[from].gossip(nodes[from].durable_revision(), Some(now(from)));
            for to in others(from) {
                network.schedule(ms + rng.range(0..300), (from, to, gossip.clone()));
            }
        }
        while let Some((_, (from, to, gossip))) = network.receive(ms) {
            // The bits of `side` divide the nodes into two groups that cannot communicate.
            if (side >> from ^ side >> to) & 1 == 1 {
                continue;
            }
            nodes[to].mark_durable(gossip.known);
            let known = nodes[to].durable_revision();
            nodes[to].on_gossip(id(from), &gossip, known, now(to));
            let answer = UsersGossip { response: gossip.request, ..nodes[to].gossip(known, None) };
            if gossip.request.is_some() {
                network.schedule(ms + rng.range(0..1_500), (to, from, answer));
            }
        }
        let next = Revision { number: acknowledged.number + 1, fingerprint: 0 };
        let (node, rollout) = change.get_or_insert_with(|| (rng.below(5), Rollout::new(next)));
        nodes[*node].mark_durable(next);
        if nodes[*node].is_complete(rollout, Now::default().plus(now(*node).mono * speedup)) {
            (acknowledged, change) = (next, None);
        }
        let is_confirmed =
            |node: usize| nodes[node].deadlines().at(now(node)) == Freshness::Confirmed;
        if (0..5).any(|node| is_confirmed(node) && nodes[node].durable_revision() < acknowledged) {
            return true;
        }
    }
    assert!(acknowledged.number > 5, "changes get through");
    false
}

#[test]
fn a_confirmed_node_has_every_acknowledged_change() {
    assert_eq!((0..100).find(|seed| serves_stale_users(*seed, 1)), None);
    assert!(
        (0..100).any(|seed| serves_stale_users(seed, 4)),
        "the check detects a wait that is too short"
    );
}

#[test]
fn node_without_stored_users_is_confirmed_once_it_is_the_last_member() {
    let (own, other, now) = (NodeId(1), NodeId(2), Now::default().plus(1));
    let mut lease = UsersLease::new([other].into_iter(), Revision::default());
    // A joining node may have users that this one has lost with its disk.
    lease.set_members(own, [(own, true), (other, false)].into_iter(), 1);
    assert_ne!(lease.deadlines().at(now), Freshness::Confirmed);
    lease.set_members(own, [(own, true)].into_iter(), 2);
    assert_eq!(lease.deadlines().at(now), Freshness::Confirmed);
}
