//! Checks the commands of Redis and Valkey that the generator does not cover.

use crate::harness::{Client, Protocol};
use crate::scripts::compare_each;
use crate::sides::{REDIS, Sides, VALKEY, is_installed, start_server};
use quorate_commands::argv::ArgvBuf;
use quorate_commands::settings::Settings;
use quorate_commands::{spec, unsupported};
use std::collections::BTreeMap;

#[test]
fn every_command_and_setting_is_supported_or_names_an_alternative() {
    for program in [REDIS, VALKEY] {
        if !is_installed(program) {
            eprintln!("SKIPPED: {program} is not installed");
            continue;
        }
        let (port, _server) = start_server(program);
        let mut client = Client::connect(port, Protocol::Resp2).expect("the client connects");
        let mut names: Vec<String> =
            redis::from_redis_value(client.query(&["COMMAND", "LIST"]).unwrap()).unwrap();
        assert!(names.len() > 300);
        names.retain(|name| {
            let args: ArgvBuf = name.split('|').collect();
            spec::find(args.argv()).is_none() && unsupported::error(args.argv(), false).is_none()
        });
        assert!(names.is_empty(), "unknown commands of {program}: {names:?}");

        let mut settings: BTreeMap<String, String> =
            redis::from_redis_value(client.query(&["CONFIG", "GET", "*"]).unwrap()).unwrap();
        assert!(settings.len() > 150);
        settings.retain(|name, value| {
            let result = Settings::default().validate(&[(name.as_bytes(), value.as_bytes())]);
            result.is_err_and(|error| error.as_ref().starts_with(b"ERR Unknown option"))
        });
        assert!(settings.is_empty(), "unknown settings of {program}: {settings:?}");
    }
}

#[test]
fn additions_of_valkey_match_valkey() {
    const LINES: &[&str] = &[
        "SET|a|1",
        "DELIFEQ|a|2",
        "SET|a|2|IFEQ|1|GET",
        "SET|a|3|IFEQ|1",
        "DELIFEQ|a|2",
        "DELIFEQ|a|2",
        "DELIFEQ|a",
        "RPUSH|list|1",
        "DELIFEQ|list|1",
        "MSETEX|3|a|1|b||c|3|NX|EX|1000",
        "EVAL|return {server.call('delifeq', 'b', ''), server.call('exists', 'a', 'b')}|0",
        "EVAL|return server == redis|0",
        "FUNCTION|LOAD|REPLACE|#!lua name=l\nserver.register_function('f', function(keys) \
         return server.call('delifeq', keys[1], '3') end)",
        "FCALL|f|1|c",
        "COMMAND|INFO|delifeq",
        "COMMAND|GETKEYSANDFLAGS|delifeq|a|b",
    ];
    if !is_installed(VALKEY) {
        eprintln!("SKIPPED: {VALKEY} is not installed");
        return;
    }
    let mut sides = Sides::start_against(VALKEY);
    let requests = LINES.iter().map(|line| line.split('|').map(Vec::from).collect());
    compare_each(&mut sides, "2", requests.clone());
    compare_each(&mut sides, "3", requests);
}

/// The stream's last ID is in the future, so that `*` yields the same IDs on both sides.
#[test]
fn idempotent_producers_and_released_entries_match_redis() {
    const LINES: &[&str] = &[
        "DEL|s",
        "XADD|s|9000000000000-1|f|v",
        "XADD|s|IDMP|p|a|*|f|v",
        "XADD|s|MAXLEN|0|IDMP|p|a|*|f|w",
        "XADD|s|IDMP|q|a|*|f|v",
        "XADD|s|IDMPAUTO|p|*|f|v|g|w",
        "XADD|s|IDMPAUTO|p|*|g|w|f|v",
        "XADD|s|IDMPAUTO|p|*|fv||g|w",
        "XADD|s|IDMP||a|*|f|v",
        "XADD|s|IDMP|p||*|f|v",
        "XADD|s|IDMPAUTO||*|f|v",
        "XADD|s|IDMPAUTO|p|IDMP|p|a|*|f|v",
        "XADD|s|IDMP|p|a|9000000000001-*|f|v",
        "XADD|s|IDMP|p|a",
        "XADD|absent|NOMKSTREAM|IDMP|p|a|*|f|v",
        "XIDMPRECORD|s|r|a|9000000000000-1",
        "XIDMPRECORD|s|r|a|9000000000000-1",
        "XIDMPRECORD|s|r|a|9000000000000-2",
        "XIDMPRECORD|s|r|b|1-1",
        "XIDMPRECORD|s||b|1-1",
        "XIDMPRECORD|absent|r|b|1-1",
        "XADD|s|IDMP|r|a|*|f|v",
        "XCFGSET|s|IDMP-MAXSIZE|100",
        "XINFO|STREAM|s",
        "XCFGSET|s|IDMP-MAXSIZE|2|IDMP-DURATION|86400",
        "XADD|s|IDMP|p|a|*|f|v",
        "XADD|s|IDMP|p|b|*|f|v",
        "XADD|s|IDMP|p|c|*|f|v",
        "XADD|s|IDMP|p|b|*|f|v",
        "XADD|s|IDMP|p|a|*|f|v",
        "XCFGSET|s",
        "XCFGSET|s|IDMP-DURATION|86401",
        "XCFGSET|s|IDMP-MAXSIZE|1|IDMP-MAXSIZE|1",
        "XGROUP|CREATE|s|g|0",
        "XREADGROUP|GROUP|g|c|COUNT|4|STREAMS|s|>",
        "XNACK|s|g|FAIL|IDS|2|9000000000000-3|9000000000000-1",
        "XNACK|s|g|SILENT|IDS|2|9000000000000-2|9000000000000-3",
        "XNACK|s|g|FATAL|IDS|2|9000000000000-4|1-1|FORCE",
        "XPENDING|s|g|IDLE|500000|-|+|9",
        "XINFO|STREAM|s|FULL",
        // The longest released entry comes first.
        "XREADGROUP|GROUP|g|d|CLAIM|500000|COUNT|2|STREAMS|s|>",
        "XPENDING|s|g|-|+|9",
        "INCREX|n|BYFLOAT|2|LBOUND|inf|SATURATE",
        "INCREX|n|BYFLOAT|2|UBOUND|-inf",
        "INCREX|n|BYFLOAT|2|LBOUND|inf|UBOUND|inf|SATURATE",
        "INCREX|n|BYFLOAT|2|LBOUND|-inf|UBOUND|-inf",
        "INCREX|n|BYFLOAT|2|LBOUND|-inf|UBOUND|inf",
    ];
    if !is_installed(REDIS) {
        eprintln!("SKIPPED: {REDIS} is not installed");
        return;
    }
    let mut sides = Sides::start_against(REDIS);
    let requests = LINES.iter().map(|line| line.split('|').map(Vec::from).collect());
    compare_each(&mut sides, "2", requests.clone());
    compare_each(&mut sides, "3", requests);
}

/// The flag decides which commands fail with `-OOM`. Redis has changed it between versions, for
/// example for `HEXPIRE`.
#[test]
fn every_command_has_the_denyoom_flag_of_redis() {
    if !is_installed(REDIS) {
        eprintln!("SKIPPED: {REDIS} is not installed");
        return;
    }
    let (port, _server) = start_server(REDIS);
    let mut client = Client::connect(port, Protocol::Resp2).expect("the client connects");
    let mut names: Vec<String> =
        redis::from_redis_value(client.query(&["COMMAND", "LIST"]).unwrap()).unwrap();
    assert!(names.len() > 300);
    names.retain(|name| {
        let args: ArgvBuf = name.split('|').collect();
        let Some(ours) = spec::find(args.argv()) else { return false };
        let rows: Vec<Vec<redis::Value>> =
            redis::from_redis_value(client.query(&["COMMAND", "INFO", name]).unwrap()).unwrap();
        let flags: Vec<String> = redis::from_redis_value(rows[0][2].clone()).unwrap();
        ours.has(spec::DENYOOM) != flags.iter().any(|flag| flag == "denyoom")
    });
    assert!(names.is_empty(), "the flag differs for {names:?}");
}
