//! The commands that recreate a key from a backup.
//!
//! | Value | Commands |
//! | --- | --- |
//! | Short string | `SET`, or `RESTORE-NATIVE` if `SET` would change its encoding |
//! | Long string | `SETRANGE` for each piece |
//! | Small collection | `RESTORE-NATIVE` |
//! | Large collection | `RESTORE-NATIVE` for each piece |
//! | Any value of an eventually consistent table | `V.MERGE` |
//!
//! Every command is idempotent, so the caller may retry any command whose outcome is unknown. The
//! caller must revoke the first attempt (`CLUSTER FENCE`) before the key can expire, or a late
//! piece would recreate the key.

use super::native::{payload, piece_payload, pieces};
use crate::call::VALUE_BYTES_MAX;
use crate::object::EMBEDDED_BYTES_MAX;
use quorate_base::ids::Millis;
use quorate_store::pages::PagedItem;
use quorate_store::value::{Encoding, Value};

/// A command's name and arguments.
pub type Command = Vec<Vec<u8>>;

/// The commands for one key.
pub enum Commands<'a> {
    /// One command, which may be pipelined with the commands for other keys.
    One(Command),
    /// Several commands. Each must succeed before the next is sent.
    Sequence(Box<dyn Iterator<Item = Command> + 'a>),
}

/// Returns the commands that recreate `item`. The value is split into arguments of at most
/// `argument_bytes` bytes.
///
/// An eventual table does not preserve string encodings, so `is_eventual` makes short strings
/// always use `SET`.
pub fn commands<'a>(item: PagedItem<'a>, argument_bytes: usize, is_eventual: bool) -> Commands<'a> {
    let key = item.key;
    // A backup may hold an expiry time that no command accepts.
    let expires = item.expires.map(|at| at.clamp(Millis(1), Millis::LATEST).0);
    let restore = move |expires: u64, payload: Vec<u8>| {
        let head = command(&[b"RESTORE-NATIVE", key, expires.to_string().as_bytes()]);
        let parts = [head, split(&payload, argument_bytes), command(&[b"ABSTTL", b"REPLACE"])];
        parts.into_iter().flatten().collect::<Command>()
    };
    // The expiry is set last. If the key expired earlier, the next piece would create a partial
    // value.
    let expire = expires.map(|at| command(&[b"PEXPIREAT", key, at.to_string().as_bytes()]));
    match item.value {
        Value::Encoded(encoding, content)
            if encoding.is_string() && content.len() > argument_bytes =>
        {
            // BITFIELD can extend a string by up to 8 bytes beyond the limit of SETRANGE.
            let (body, tail) = content.split_at(content.len().min(VALUE_BYTES_MAX));
            let ranges = body.chunks(argument_bytes).enumerate().map(move |(index, piece)| {
                let offset = (index * argument_bytes).to_string();
                command(&[b"SETRANGE", key, offset.as_bytes(), piece])
            });
            let tail = (!tail.is_empty())
                .then(|| restore(0, piece_payload(encoding, body.len() as u64, tail)));
            Commands::Sequence(Box::new(ranges.chain(tail).chain(expire)))
        }
        Value::Encoded(encoding, content)
            if encoding.is_string()
                && (encoding == Encoding::Plain
                    || content.len() > EMBEDDED_BYTES_MAX
                    || is_eventual) =>
        {
            let mut set = command(&[b"SET", key, content]);
            set.extend(
                expires.iter().flat_map(|at| command(&[b"PXAT", at.to_string().as_bytes()])),
            );
            Commands::One(set)
        }
        Value::Encoded(encoding @ (Encoding::Siblings | Encoding::Pieces), record) => {
            let mut merge = command(&[b"V.MERGE", key]);
            merge.extend(split(record, argument_bytes));
            merge.extend((encoding == Encoding::Pieces).then(|| b"PIECES".to_vec()));
            Commands::One(merge)
        }
        Value::Large(large) if large.bytes() > argument_bytes / 2 => {
            // The last element of a piece may make it longer than requested.
            let pieces = pieces(large, argument_bytes / 2).map(move |piece| restore(0, piece));
            Commands::Sequence(Box::new(pieces.chain(expire)))
        }
        value => Commands::One(restore(expires.unwrap_or(0), payload(value))),
    }
}

fn command(args: &[&[u8]]) -> Command {
    args.iter().map(|arg| arg.to_vec()).collect()
}

/// Splits `bytes` into the arguments `first MORE second MORE third`, which [`super::joined`]
/// reassembles.
fn split(bytes: &[u8], argument_bytes: usize) -> Vec<Vec<u8>> {
    let parts = bytes.chunks(argument_bytes).flat_map(|part| [b"MORE".to_vec(), part.to_vec()]);
    parts.skip(1).collect()
}
