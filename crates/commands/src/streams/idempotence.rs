//! Idempotent producers: the options `IDMP` and `IDMPAUTO` of `XADD`, `XCFGSET` and `XIDMPRECORD`.
//!
//! [`Producers`](quorate_store::stream::Producers) explains the records that these commands use.

use super::{NAME_BYTES_MAX, NO_SUCH_KEY, integer, parse_id};
use crate::call::Call;
use crate::error::{CommandResult, SYNTAX};
use quorate_batch::Args;
use quorate_store::stream::{MessageRecord, Retention};
use std::borrow::Cow;
use xxhash_rust::xxh3::Xxh3Default;

/// The option `IDMP producer message` or `IDMPAUTO producer` of `XADD`.
#[derive(Clone, Copy)]
pub(super) struct Idempotence<'a> {
    pub producer: &'a [u8],
    /// The message's name, or `None` if it is derived from the entry's fields.
    message: Option<&'a [u8]>,
}

impl<'a> Idempotence<'a> {
    /// Returns the number of arguments of the option at index `at`, or `None` if there is none.
    pub(super) fn width(args: Args<'_>, at: usize) -> Option<usize> {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
        let width = if is(b"idmp") { Some(3) } else { is(b"idmpauto").then_some(2) };
        width.filter(|width| at + width <= args.len())
    }

    /// Parses the option of `width` arguments at index `at`.
    pub(super) fn parse(args: Args<'a>, at: usize, width: usize) -> CommandResult<Self> {
        let (producer, message) = (args.get(at + 1), (width == 3).then(|| args.get(at + 2)));
        match (producer, message) {
            ([], None) => Err("ERR syntax error, IDMPAUTO requires a non-empty producer ID".into()),
            ([], _) => Err("ERR syntax error, IDMP requires a non-empty producer ID".into()),
            (_, Some([])) => {
                Err("ERR syntax error, IDMP requires a non-empty idempotent ID".into())
            }
            _ => check_lengths(producer, message.unwrap_or_default()),
        }?;
        Ok(Idempotence { producer, message })
    }

    /// Returns the name of the message with these fields.
    pub(super) fn message<'f>(
        &self,
        fields: impl Iterator<Item = (&'f [u8], &'f [u8])>,
    ) -> Cow<'a, [u8]> {
        self.message.map_or_else(|| fingerprint(fields).to_vec().into(), Cow::Borrowed)
    }
}

fn check_lengths(producer: &[u8], message: &[u8]) -> CommandResult {
    if producer.len().max(message.len()) > NAME_BYTES_MAX {
        return Err("ERR a producer ID or idempotent ID is limited to 1024 bytes".into());
    }
    Ok(())
}

/// Hashes an entry's fields regardless of their order. The result equals that of Redis on a
/// little-endian machine, so that an imported record still detects a repetition.
fn fingerprint<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> [u8; 16] {
    let (mut sums, mut parities) = ([0u64; 2], [0u64; 2]);
    for (name, value) in fields {
        let mut hasher = Xxh3Default::new();
        hasher.update(name);
        hasher.update(&(name.len() as u64).to_le_bytes());
        hasher.update(value);
        let hash = hasher.digest128();
        for (at, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
            sums[at] = sums[at].wrapping_add(half);
            parities[at] ^= half;
        }
    }
    let [low, high] = [0, 1].map(|at| u128::from(sums[at] ^ parities[1 - at].rotate_left(1)));
    (high << 64 | low).to_le_bytes()
}

pub(super) fn xcfgset(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let before = call.tables.stream(call.key())?.ok_or(NO_SUCH_KEY)?.producer_summary().retention;
    let (mut seconds, mut records) = (None, None);
    for at in (1..args.len()).step_by(2) {
        let is = |name: &str| args.get(at).eq_ignore_ascii_case(name.as_bytes());
        let (name, setting, range, unit) = match () {
            () if at + 1 == args.len() => return Err(SYNTAX),
            () if is("idmp-duration") => ("DURATION", &mut seconds, Retention::SECONDS, "seconds"),
            () if is("idmp-maxsize") => ("MAXSIZE", &mut records, Retention::RECORDS, "entries"),
            () => return Err(SYNTAX),
        };
        if setting.is_some() {
            return Err(format!("ERR IDMP-{name} specified multiple times").into());
        }
        *setting = u64::try_from(integer(args.get(at + 1))?).ok().filter(|n| range.contains(n));
        if setting.is_none() {
            let (least, most) = range.into_inner();
            return Err(format!("ERR IDMP-{name} must be between {least} and {most} {unit}").into());
        }
    }
    if seconds.or(records).is_none() {
        return Err("ERR At least one parameter must be specified".into());
    }
    let after = Retention {
        seconds: seconds.unwrap_or(before.seconds),
        records: records.unwrap_or(before.records),
    };
    // An application may repeat its configuration at every start, which must not forget records.
    if after != before {
        call.tables.edit_stream(call.key(), |stream| {
            stream.get_or_create().producers_mut().set_retention(after);
        })?;
    }
    call.reply.ok();
    Ok(())
}

pub(super) fn xidmprecord(call: &mut Call<'_>) -> CommandResult {
    let (producer, message, now) = (call.args.get(1), call.args.get(2), call.now);
    let id = parse_id(call.args.get(3), 0)?;
    match (producer, message) {
        ([], _) => Err("ERR producer ID must be non-empty".into()),
        (_, []) => Err("ERR idempotent ID must be non-empty".into()),
        _ => check_lengths(producer, message),
    }?;
    let stream = call.tables.stream(call.key())?.ok_or(NO_SUCH_KEY)?;
    stream.log().get(id).ok_or("ERR No such message in stream")?;
    match stream.producers().and_then(|producers| producers.find(producer, message, now)) {
        Some(known) if known == id => {}
        Some(_) => {
            return Err(
                "ERR IID already exists for this producer with a different stream ID".into()
            );
        }
        None => call.tables.edit_stream(call.key(), |stream| {
            let producers = stream.get_or_create().producers_mut();
            producers.free_expired(now);
            producers.add(MessageRecord { producer, message, id });
        })?,
    }
    call.reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is from the `DUMP` of a stream in Redis 8.8.
    #[test]
    fn fingerprint_equals_that_of_redis() {
        let hash = fingerprint([(&b"f"[..], &b"v"[..])].into_iter());
        assert_eq!(u128::from_be_bytes(hash), 0x6e95729e_e727f081_4aedffba_55730079);
    }
}
