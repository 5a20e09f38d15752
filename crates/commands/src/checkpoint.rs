//! `CLUSTER CHECKPOINT`: a client's position in an external log, committed together with the writes
//! that it covers. `admin follow`, which replicates from a Redis server, keeps its offsets here.
//!
//! ```text
//! MULTI
//! CLUSTER CHECKPOINT 0 "offset 100" "offset 142"     compare-and-set of checkpoint 0
//! INCR visits
//! EXEC
//! ```
//!
//! A transaction that contains this command is *all or nothing*: if the comparison or any other
//! command fails, nothing is written. A client can therefore resend the transaction after an
//! unknown outcome, and the writes are still applied once.
//!
//! A checkpoint is a key of the hidden metadata table, so `FLUSHALL`, `SWAPDB`, `SCAN` and backups
//! ignore it. It is stored in the partitions of database 0, and is as durable as that database.

use super::call::Call;
use super::error::{CommandResult, SYNTAX};
use quorate_base::ids::TableIndex;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::tables::Expires;

/// The error for a failed comparison.
pub const STALE: &str = "STALE the checkpoint does not have the expected value";

/// The number of checkpoints. A Redis Cluster has at most this many shards.
const CHECKPOINTS: i64 = 16_384;

const VALUE_BYTES_MAX: usize = 256;

/// Returns the checkpoint's key, which is its number. No other catalog key is a short number.
fn key<'a>(args: Args<'a>) -> Option<&'a [u8]> {
    let number = args.get(1);
    parse_int(number).is_some_and(|number| (0..CHECKPOINTS).contains(&number)).then_some(number)
}

pub(crate) fn visit_keys(_: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    key(args).into_iter().for_each(|key| visit(TableIndex::CATALOG, key));
}

/// Returns or replaces a checkpoint. A checkpoint that was never set is the empty string.
pub(crate) fn run(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let Some(name) = key(args) else {
        let last = CHECKPOINTS - 1;
        return Err(format!("ERR invalid checkpoint: expected 0 to {last}").into());
    };
    let (table, hash) = (TableIndex::CATALOG, call.tables.hasher().hash(name));
    let stored = call.tables.keyspace.content(call.tables.key(table, name));
    match args.len() {
        2 => call.reply.bulk(stored),
        4 if args.get(3).len() > VALUE_BYTES_MAX => {
            return Err(format!("ERR a checkpoint has at most {VALUE_BYTES_MAX} bytes").into());
        }
        4 if stored != args.get(2) => return Err(STALE.into()),
        4 => {
            call.tables.put(table, hash, name, args.get(3), Expires::Never);
            call.reply.ok();
        }
        _ => return Err(SYNTAX),
    }
    Ok(())
}
