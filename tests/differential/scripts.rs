//! Compares Lua scripting with redis-server, using small random scripts built from the generator's
//! commands and a fixed list of cases for Lua and its libraries.

use crate::generator::{CONNECTIONS, Generator, Step};
use crate::sides::Sides;
use crate::{COMMANDS, ROUND, compare_rounds, differences, env_number, format_mismatch};
use quorate_commands::spec;
use quorate_testkit::rng::SeededRng;

type Request = Vec<Vec<u8>>;

/// Returns whether a request can go into a script: it must be a data command whose replies match
/// byte for byte.
fn suits_script(request: &Request) -> bool {
    let Some(spec) = spec::lookup(&request[0]) else { return false };
    // `DUMP` payloads differ between the sides. Inside a script, Redis sorts sets even with
    // `BY NOSORT`.
    let is_own = matches!(spec.name, "dump" | "restore" | "sort" | "sort_ro");
    let is_on_data = spec.data().is_some() && spec.name != "watch" || spec.name == "xgroup";
    is_on_data
        && matches!(differences::of(request), None | Some(differences::Compare::SignOfZero))
        && !is_own
}

/// Builds an `EVAL` request whose script calls `requests`. Only some of the keys are declared.
fn script_of(requests: &[Request], rng: &mut SeededRng) -> Request {
    let (mut keys, mut args) = (Vec::new(), Vec::new());
    let mut text =
        String::from(rng.pick(&["", "", "", "redis.setresp(3) "])) + "local results = {}";
    for request in requests {
        let mut arguments = Vec::new();
        for (at, arg) in request.iter().enumerate() {
            let is_declared = at == 1 && !rng.one_in(3);
            let (list, name) = if is_declared { (&mut keys, "KEYS") } else { (&mut args, "ARGV") };
            list.push(arg.clone());
            arguments.push(format!("{name}[{}]", list.len()));
        }
        let call =
            format!("redis.{}({})", rng.pick(&["pcall", "pcall", "call"]), arguments.join(", "));
        text += &match rng.below(12) {
            0 => format!("\ntable.insert(results, type({call}))"),
            1 => format!(
                "\nif {call} then table.insert(results, 1.5) else table.insert(results, true) end"
            ),
            2 => format!("\ntable.insert(results, {{pcall(function() return {call} end)}})"),
            _ => format!("\ntable.insert(results, {call} or 'nothing')"),
        };
    }
    text += match rng.below(16) {
        0 => "\nerror('on purpose')",
        1 => "\nreturn results[1]",
        2 => "\nreturn redis.error_reply('MINE ' .. #results)",
        _ => "\nreturn results",
    };
    let name = if rng.one_in(16) { "EVAL_RO" } else { "EVAL" };
    let head = [name.into(), text.into_bytes(), keys.len().to_string().into_bytes()];
    head.into_iter().chain(keys).chain(args).collect()
}

/// Wraps most commands of a round in scripts. The remaining commands observe the scripts' effects.
fn scripted(mut round: Vec<Step>, rng: &mut SeededRng) -> Vec<Step> {
    for step in round.iter_mut().filter(|step| !step.may_block) {
        let requests = std::mem::take(&mut step.requests);
        let mut rest = &requests[..];
        while let Some(first) = rest.first() {
            let count = rest.iter().take(rng.below(6)).take_while(|one| suits_script(one)).count();
            step.requests.push(if count > 0 {
                script_of(&rest[..count], rng)
            } else {
                first.clone()
            });
            rest = &rest[count.max(1)..];
        }
    }
    round
}

fn sides() -> Option<Sides> {
    if !Sides::can_start() {
        eprintln!("SKIPPED: redis-server-8 is not installed");
    }
    Sides::can_start().then(Sides::start)
}

/// Compares the replies to each request, rotating through connections to all nodes.
pub fn compare_each(sides: &mut Sides, protocol: &str, requests: impl Iterator<Item = Request>) {
    let hello = std::iter::repeat_n(vec!["HELLO".into(), protocol.into()], CONNECTIONS);
    let step = |(at, request)| Step {
        connection: at % CONNECTIONS,
        requests: vec![request],
        may_block: false,
    };
    let steps: Vec<Step> = hello.chain(requests).enumerate().map(step).collect();
    if let Err(mismatch) = sides.run(&steps) {
        panic!(
            "RESP{protocol}:\n{}",
            format_mismatch(&steps[mismatch.step..=mismatch.step], &mismatch)
        );
    }
}

#[test]
fn random_scripts_match_redis() {
    let Some(mut sides) = sides() else { return };
    let mut rng = SeededRng::new(env_number("QUORATE_DIFFERENTIAL_SEED", 1) as u64);
    let commands = env_number("QUORATE_DIFFERENTIAL", COMMANDS / 2);
    let round = |generator: &mut Generator| scripted(generator.round(ROUND), &mut rng);
    compare_rounds(&mut sides, commands, round);
    let (sent, refused) = sides.counts["eval"];
    assert!(sent > commands / 4 && refused < sent / 2, "{refused} of {sent} scripts have failed");
}

#[test]
fn lua_and_its_libraries_match_redis() {
    let Some(mut sides) = sides() else { return };
    let cases = include_str!("lua_cases.txt").lines();
    let cases = cases.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let requests = cases.map(|script| vec!["EVAL".into(), script.into(), "0".into()]);
    compare_each(&mut sides, "2", requests.clone());
    compare_each(&mut sides, "3", requests);
}

#[test]
fn script_and_function_management_matches_redis() {
    const ONE: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    const LINES: &[&str] = &[
        "SCRIPT|FLUSH",
        "EVALSHA|ONE|0",
        "EVALSHA|ONE|x",
        "EVALSHA|short|x",
        "SCRIPT|LOAD|return 1",
        "SCRIPT|LOAD|return (",
        "SCRIPT|EXISTS|ONE|other",
        "EVALSHA_RO|ONE|0",
        "EVALSHA|ONE|-1",
        "EVALSHA|ONE|1",
        "EVAL||0",
        "EVAL_RO|#!lua\nreturn 1|0",
        "EVAL|#!lua flags=no-writes\nreturn redis.call('del', 'a')|0",
        "EVAL|return redis.call('xread', 'block', 0, 'streams', 'a', 0)|0",
        "EVAL|redis.call('select', 3) redis.call('set', 'a', 1) return redis.call('dbsize')|0",
        "EVAL|redis.call('mset', 'w1', 2, 'w2', 1) redis.call('rpush', 'l', 1, 2) \
         redis.call('sort', 'l', 'by', 'w*', 'store', 'to') return redis.call('lrange', 'to', 0, -1)|0",
        "EVAL|redis.call('del', 'w1') redis.call('set', 'w3', 1) local all = redis.call('keys', 'w*') \
         table.sort(all) return all|0",
        "EVAL|redis.call('flushall') redis.call('set', 'b', 1) return redis.call('randomkey')|0",
        "MGET|a|b|w2",
        "SCRIPT|KILL",
        "SCRIPT|DEBUG|NO",
        "SCRIPT|DEBUG|x",
        "FUNCTION|KILL",
        "FUNCTION|DUMP",
        "FUNCTION|LOAD|#!lua name=l\nredis.register_function('f', function(keys, args) return {keys, args} end)",
        "FUNCTION|LOAD|#!lua name=l\nredis.register_function('g', function() end)",
        "FUNCTION|LOAD|#!lua name=m\nredis.register_function('F', function() end)",
        "FUNCTION|LOAD|x|y",
        "FUNCTION|LOAD|return 1",
        "FCALL|F|1|key|argument",
        "FCALL|f|x",
        "FCALL|g|x",
        "FCALL_RO|f|0",
        "FUNCTION|LOAD|REPLACE|#!lua name=l\nredis.register_function{function_name='g', description='about', \
         flags={'no-writes'}, callback=function() return redis.call('get', 'b') end}",
        "FCALL|f|0",
        "FCALL_RO|g|0",
        "FUNCTION|LIST|WITHCODE|LIBRARYNAME|L*",
        "FUNCTION|LIST|LIBRARYNAME",
        "FUNCTION|LIST|x",
        "FUNCTION|STATS",
        "FUNCTION|RESTORE|damaged payload",
        "FUNCTION|RESTORE|x|y",
        "FUNCTION|DELETE|l",
        "FUNCTION|DELETE|l",
        "COMMAND|INFO|eval|eval_ro|evalsha|evalsha_ro|fcall|fcall_ro|function",
        "COMMAND|GETKEYS|eval|return 1|2|a|b|c",
        "COMMAND|GETKEYS|eval|return 1|0",
    ];
    let Some(mut sides) = sides() else { return };
    let requests = LINES
        .iter()
        .map(|line| line.split('|').map(|arg| arg.replace("ONE", ONE).into()).collect());
    compare_each(&mut sides, "2", requests.clone());
    compare_each(&mut sides, "3", requests);
}
