//! The options of `CLIENT TRACKING`, and the keys whose changes invalidate a client-side cache.

use super::argv::{Argv, integer};
use super::command::client::Client;
use super::command::{READONLY, Spec, WRITE};
use super::error::{CommandResult, SYNTAX};
use super::properties::ChangeProof;
use super::spec::{self, Redis};
use quorate_base::ids::PartitionId;
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_pubsub::TrackingMode;

/// Bounds on the prefixes of one client. Each prefix is compared with all others, and with every
/// changed key.
const PREFIXES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 128 << 10;

/// Parses a `CLIENT TRACKING` request, and returns the client's new tracking mode.
///
/// # Errors
/// Returns the error reply, in Redis's wording, if the options are invalid or conflict with the
/// current mode.
pub fn read_mode(client: &Client, argv: Argv<'_>) -> CommandResult<TrackingMode> {
    let is = |at: usize, arg: &str| argv.get(at).eq_ignore_ascii_case(arg.as_bytes());
    let mut mode = TrackingMode { is_on: is(2, "on"), ..TrackingMode::default() };
    let mut at = 3;
    while at < argv.len() {
        match () {
            () if is(at, "redirect") && at + 1 < argv.len() => {
                at += 1;
                let id = integer(argv.get(at))?;
                mode.redirect = Some(id.cast_unsigned());
            }
            () if is(at, "prefix") && at + 1 < argv.len() => {
                at += 1;
                mode.prefixes.push(argv.get(at).into());
            }
            () if is(at, "bcast") => mode.is_broadcast = true,
            () if is(at, "optin") => mode.opts_in = true,
            () if is(at, "optout") => mode.opts_out = true,
            () if is(at, "noloop") => mode.no_loop = true,
            () => return Err(SYNTAX),
        }
        at += 1;
    }
    let known = &client.tracking;
    let all_prefixes = || known.prefixes.iter().chain(&mode.prefixes);
    match () {
        () if !mode.is_on && !is(2, "off") => Err(SYNTAX),
        () if !mode.is_on => Ok(TrackingMode::default()),
        () if !mode.is_broadcast && !mode.prefixes.is_empty() => {
            Err("ERR PREFIX option requires BCAST mode to be enabled".into())
        }
        () if known.is_on && known.is_broadcast != mode.is_broadcast => Err("ERR You can't switch BCAST mode on/off before disabling tracking for this client, and \
             then re-enabling it with a different mode."
                .into()),
        () if mode.is_broadcast && (mode.opts_in || mode.opts_out) => {
            Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into())
        }
        () if mode.opts_in && mode.opts_out => {
            Err("ERR You can't specify both OPTIN mode and OPTOUT mode".into())
        }
        () if mode.opts_in && known.opts_out || mode.opts_out && known.opts_in => Err("ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and \
             then re-enabling it with a different mode."
                .into()),
        () if all_prefixes().count() > PREFIXES_MAX
            || all_prefixes().map(|prefix| prefix.len()).sum::<usize>() > PREFIX_BYTES_MAX =>
        {
            Err(format!(
                "ERR a client can track at most {PREFIXES_MAX} prefixes, of {PREFIX_BYTES_MAX} bytes in total"
            ).into())
        }
        () => {
            check_prefixes(&known.prefixes, &mode.prefixes)?;
            if mode.is_broadcast && mode.prefixes.is_empty() {
                // The empty prefix matches every key.
                mode.prefixes.push(Box::default());
            }
            mode.prefixes.extend(known.prefixes.iter().cloned());
            mode.prefixes.sort();
            mode.prefixes.dedup();
            Ok(mode)
        }
    }
}

/// Checks that a client's prefixes do not overlap, which would invalidate a key twice.
fn check_prefixes(known: &[Box<[u8]>], new: &[Box<[u8]>]) -> CommandResult {
    let overlap = |one: &[u8], other: &[u8]| one.starts_with(other) || other.starts_with(one);
    let text = |prefix: &[u8]| String::from_utf8_lossy(prefix).into_owned();
    let end = "Prefixes for a single client must not overlap.";
    for (at, prefix) in new.iter().enumerate() {
        if let Some(other) = known.iter().find(|other| other != &prefix && overlap(prefix, other)) {
            let (prefix, other) = (text(prefix), text(other));
            return Err(format!(
                "ERR Prefix '{prefix}' overlaps with an existing prefix '{other}'. {end}"
            )
            .into());
        }
        if let Some(other) = new[at + 1..].iter().find(|other| overlap(prefix, other)) {
            let (prefix, other) = (text(prefix), text(other));
            return Err(format!(
                "ERR Prefix '{prefix}' overlaps with another provided prefix '{other}'. {end}"
            )
            .into());
        }
    }
    Ok(())
}

/// Visits the keys of a read-only command, or the declared keys of a script. These are the keys
/// that `CLIENT TRACKING` tracks for the client.
pub fn visit_keys_read(
    spec: &Spec,
    argv: Argv<'_>,
    table: quorate_base::ids::TableIndex,
    visit: &mut dyn FnMut(&[u8]),
) {
    if let Some(callee) = spec.callee() {
        // A script may read every key that it declares.
        let keys = callee.keys(argv.get(2), argv.len() - 3).unwrap_or(0);
        return argv.from(3).take(keys).for_each(visit);
    }
    let Some(data) = spec.data().filter(|_| spec.flags & READONLY != 0) else { return };
    if data.visit_keys.is_none() {
        return spec.keys.positions(argv.len()).for_each(|at| visit(argv.get(at)));
    }
    let head = OpHead { code: data.code, partition: PartitionId(0), table, resp3: false, hash: 0 };
    let mut probe = Batch::new();
    probe.push(head, argv.from(1));
    Redis::keys(&probe.op(0), &mut |_, key| visit(key));
}

/// Returns whether a command writes, and its first argument is its only key.
/// `CLIENT TRACKING NOLOOP` uses this to recognise a client's own writes.
pub fn writes_one_key(spec: &Spec, argv: Argv<'_>) -> bool {
    spec.flags & WRITE != 0 && spec.keys.positions(argv.len()).eq([1])
}

/// Returns whether the reply proves that the command changed its key exactly once.
/// `CLIENT TRACKING NOLOOP` uses this to attribute the change to the client itself, which then
/// needs no invalidation.
pub fn changed_key_once(code: OpCode, reply: &[u8]) -> bool {
    let Some((spec, _)) = spec::by_code(code) else { return false };
    match spec.proof {
        ChangeProof::None => false,
        ChangeProof::Ok => reply.starts_with(b"+OK"),
        ChangeProof::Integer => reply.starts_with(b":"),
        ChangeProof::NonZero => reply.starts_with(b":") && !reply.starts_with(b":0"),
        ChangeProof::NonNil => reply.starts_with(b"$") && !reply.starts_with(b"$-1"),
    }
}
