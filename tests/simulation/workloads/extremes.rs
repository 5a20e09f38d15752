//! Values whose counters and times are at their limits.
//!
//! Any state that commands can reach must survive snapshots, restarts and `DUMP` with `RESTORE`. A
//! node that cannot read its snapshot exits, which fails the run.

use crate::client::{Checked, Client, Request, ensure, show};
use crate::run::Context;
use futures::future::try_join_all;
use quorate_resp::Value;

/// Commands on the key `@`. Most fail on some states, so every error counts as a normal reply.
const COMMANDS: [&str; 18] = [
    "DEL @",
    "SET @ 9223372036854775806",
    "INCR @",
    "PEXPIREAT @ 9223372036854775807",
    "HINCRBY @ f 9223372036854775807",
    "HPEXPIREAT @ 70368744177663 FIELDS 1 f",
    "ZADD @ inf a -inf b 1e308 c",
    "ZINCRBY @ 1e308 c",
    "XADD @ * f v",
    "XADD @ * f v",
    "XADD @ 18446744073709551615-* f v",
    "XSETID @ 18446744073709551615-7 ENTRIESADDED 9223372036854775807",
    "XGROUP CREATE @ g 0 MKSTREAM ENTRIESREAD 9223372036854775807",
    "XREADGROUP GROUP g c STREAMS @ >",
    "XCLAIM @ g d 0 18446744073709551615-0 FORCE RETRYCOUNT 9223372036854775807",
    "XAUTOCLAIM @ g c 0 0",
    "XTRIM @ MAXLEN 1",
    "BGSAVE",
];

/// A payload for `RESTORE`: an empty stream to which 2^64 - 1 entries have been added.
const FULL_STREAM: &[u8] =
    b"\xf0\x0c\x10\0\0\0\0\x01\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\x0a\0\x47\xbe\x28\x08\x03\x27\x3e\x18";

const ERRORS: &[&str] = &["ERR", "WRONGTYPE", "NOGROUP", "BUSYGROUP"];

pub async fn run(context: &Context) -> Checked {
    try_join_all(Client::several(context, "extremes", 2).map(work)).await.map(drop)
}

async fn work(mut client: Client) -> Checked {
    while client.proceed().await? {
        let key = format!("extreme:{}", client.rng.below(6));
        let requests = match client.rng.below(COMMANDS.len() + 2) {
            0 => vec![restore(&key, FULL_STREAM), Request::new(format!("XADD {key} * f v"))],
            1 => {
                check_round_trip(&mut client, &key).await?;
                continue;
            }
            number => vec![Request::new(COMMANDS[number - 2].replace('@', &key))],
        };
        let requests: Vec<_> = requests.into_iter().map(|one| one.allowing(ERRORS)).collect();
        client.pipeline(&requests).await?;
    }
    Ok(())
}

async fn check_round_trip(client: &mut Client, key: &str) -> Checked {
    let Some(Value::Bulk(payload)) = client.query(format!("DUMP {key}")).await? else {
        return Ok(());
    };
    let call = client.call(restore(&format!("{key}:copy"), &payload).allowing(ERRORS)).await?;
    let error = call.reply().filter(|reply| matches!(reply, Value::Error(_))).map(show);
    ensure!(error.is_none(), "every value can be restored", "{key}: {error:?}");
    Ok(())
}

fn restore(key: &str, payload: &[u8]) -> Request {
    Request::of([b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"])
}
