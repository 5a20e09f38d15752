//! Finds the spec of a request, or reports an unknown command or a wrong number of arguments.

use super::argv::Argv;
use super::command::{Run, Spec};
use super::error::{ECHOED_BYTES_MAX, clip, wrong_arity_text};
use super::reply::Reply;
use super::{spec, unsupported};

/// Returns the spec of a request's command or subcommand. If the name is unknown or the arity is
/// wrong, writes the error and returns `None`. `is_cluster_mode` is whether the client is on the
/// cluster port.
#[inline(always)]
pub fn resolve(
    argv: Argv<'_>,
    is_cluster_mode: bool,
    reply: &mut Reply<'_>,
) -> Option<&'static Spec> {
    let Some(spec) = spec::lookup(argv.name()) else {
        unknown_command(argv, is_cluster_mode, reply);
        return None;
    };
    if !spec.accepts_arity(argv.len()) {
        match spec.is_exec() {
            // An invalid `EXEC` discards the queued commands.
            true => reply.error(&format!(
                "EXECABORT Transaction discarded because of: {}",
                wrong_arity_text(spec.name).trim_start_matches("ERR "),
            )),
            false => reply.error(&wrong_arity_text(spec.name)),
        }
        return None;
    }
    let Run::Container { subcommands, .. } = spec.run else { return Some(spec) };
    if argv.len() == 1 {
        return Some(spec);
    }
    let name = argv.get(1);
    let named = |sub: &&Spec| sub.name.as_bytes().eq_ignore_ascii_case(name);
    let Some(sub) = subcommands.iter().find(named) else {
        unknown_subcommand(spec.name, argv, is_cluster_mode, reply);
        return None;
    };
    if !sub.accepts_arity(argv.len()) {
        reply.error(&wrong_arity_text(&format!("{}|{}", spec.name, sub.name)));
        return None;
    }
    Some(sub)
}

/// Returns whether the request looks like a line of HTTP. A web page can make a browser send an
/// HTTP request whose body contains commands, so the connection must close before it executes
/// anything further.
pub fn is_http(argv: Argv<'_>) -> bool {
    [&b"post"[..], b"host:"].iter().any(|name| argv.name().eq_ignore_ascii_case(name))
}

pub(super) fn unknown_command(argv: Argv<'_>, is_cluster_mode: bool, reply: &mut Reply<'_>) {
    if let Some(error) = unsupported::error(argv, is_cluster_mode) {
        return reply.error(&error);
    }
    let mut text = b"ERR unknown command '".to_vec();
    text.extend_from_slice(clip(argv.name(), ECHOED_BYTES_MAX));
    text.extend_from_slice(if argv.len() > 1 { b"', with args beginning with: " } else { b"'" });
    let start = text.len();
    for arg in argv.from(1) {
        let repeated = text.len() - start;
        if repeated >= ECHOED_BYTES_MAX {
            break;
        }
        text.push(b'\'');
        text.extend_from_slice(clip(arg, ECHOED_BYTES_MAX - repeated));
        text.extend_from_slice(b"' ");
    }
    reply.error_bytes(&text);
}

fn unknown_subcommand(
    container: &str,
    argv: Argv<'_>,
    is_cluster_mode: bool,
    reply: &mut Reply<'_>,
) {
    if let Some(error) = unsupported::error(argv, is_cluster_mode) {
        return reply.error(&error);
    }
    let mut text = b"ERR unknown subcommand '".to_vec();
    text.extend_from_slice(clip(argv.get(1), ECHOED_BYTES_MAX));
    let container = container.to_ascii_uppercase();
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    reply.error_bytes(&text);
}
