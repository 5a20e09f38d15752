//! Connection commands, such as `HELLO`, `PING`, `SELECT` and `CLIENT`.

use super::argv::{Argv, table_index};
use super::command::client::{Client, ReplyMode, SessionAction, redirection, text};
use super::command::node_query::{
    ClientFilter, ClientType, NodeReplyFormat, NodeResult, WorkerRequest, broadcast,
};
use super::command::{
    ADMIN, ALLOW_BUSY, AclCommand, CONNECTION_STATE, CommandGroup, Doc, ENDS_STATE, FAST, Flags,
    IN_SCRIPT, KEEPS_CACHING, LOADING, NO_AUTH, NOSCRIPT, NodeCall, PLAIN, PROBES, PubSubCall,
    RESETS, Run, SELECTS_TABLE, SENTINEL, SETS_CACHING, STALE, SessionCall, Spec, help,
};
use super::error::{
    CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX, clip, wrong_arity_text, wrong_subcommand,
};
use super::key_spec::NO_KEYS;
use super::properties::VARYING;
use super::reply::Reply;
use super::stats::REDIS_VERSION;
use super::unsupported;
use quorate_base::ids::Millis;
use quorate_store::number::parse_int;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Connection, since, complexity: "O(1)", summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "auth", arity: -2, flags: NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY | SENTINEL | CONNECTION_STATE, keys: NO_KEYS, run: Run::Acl(AclCommand::Auth),
        doc: doc("1.0.0", "Authenticates the connection as a user.", "[username] password"), ..PLAIN },
    Spec { name: "client", arity: -2, flags: SENTINEL, keys: NO_KEYS, run: Run::Container { subcommands: CLIENT, bare: None },
        doc: doc("2.4.0", "Groups the subcommands for client connections.", ""), ..PLAIN },
    Spec { name: "echo", arity: 2, flags: FAST | LOADING | STALE, keys: NO_KEYS, run: Run::Session(echo),
        doc: doc("1.0.0", "Returns its argument.", "message"), ..PLAIN },
    Spec { name: "hello", arity: -1, flags: NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY | SENTINEL | CONNECTION_STATE, keys: NO_KEYS, run: Run::Acl(AclCommand::Hello),
        doc: doc("6.0.0", "Selects the protocol version and returns server details.", "[protover [AUTH username password] [SETNAME clientname]]"), ..PLAIN },
    Spec { name: "ping", arity: -1, flags: FAST | PROBES | SENTINEL, keys: NO_KEYS, run: Run::Session(ping),
        doc: doc("1.0.0", "Returns PONG, or its argument if given.", "[message]"), ..PLAIN },
    Spec { name: "quit", arity: -1, flags: ALLOW_BUSY | NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ENDS_STATE | SENTINEL | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(quit),
        doc: doc("1.0.0", "Closes the connection.", ""), ..PLAIN },
    Spec { name: "reset", arity: 1, flags: NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY | ENDS_STATE | RESETS | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(reset),
        doc: doc("6.2.0", "Restores the connection's initial state.", ""), ..PLAIN },
    Spec { name: "select", arity: 2, flags: LOADING | STALE | FAST | SELECTS_TABLE | IN_SCRIPT | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(select),
        doc: doc("1.0.0", "Selects the connection's table.", "index"), ..PLAIN },
];

const CLIENT_FLAGS: Flags = NOSCRIPT | LOADING | STALE | KEEPS_CACHING;

#[rustfmt::skip]
const CLIENT: &[Spec] = &[
    Spec { name: "caching", arity: 3, flags: CLIENT_FLAGS | SETS_CACHING | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(caching),
        doc: doc("6.0.0", "Controls whether the keys read by the next command are tracked.", "YES | NO"), ..PLAIN },
    Spec { name: "getname", arity: 2, flags: CLIENT_FLAGS | SENTINEL, keys: NO_KEYS, run: Run::Session(client_getname),
        doc: doc("2.6.9", "Returns the connection's name.", ""), ..PLAIN },
    Spec { name: "getredir", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(getredir),
        doc: doc("6.0.0", "Returns the ID of the client that receives this connection's invalidations.", ""), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE | KEEPS_CACHING, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("5.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "id", arity: 2, flags: CLIENT_FLAGS | SENTINEL, keys: NO_KEYS, run: Run::Session(client_id),
        doc: doc("5.0.0", "Returns the connection's ID.", ""), ..PLAIN },
    Spec { name: "info", arity: 2, flags: CLIENT_FLAGS | SENTINEL, keys: NO_KEYS, run: Run::Session(client_info),
        doc: doc("6.2.0", "Describes the current connection.", ""),
        tips: VARYING, ..PLAIN },
    Spec { name: "kill", arity: -3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_kill),
        doc: doc("2.4.0", "Closes client connections on this node.", "ip:port | ID client-id | ADDR ip:port | LADDR ip:port | TYPE type | USER username | MAXAGE seconds | SKIPME YES | NO ..."), ..PLAIN },
    Spec { name: "list", arity: -2, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_list),
        doc: doc("2.4.0", "Lists the client connections on this node.", "[TYPE NORMAL | MASTER | REPLICA | PUBSUB] [ID client-id [client-id ...]]"),
        tips: VARYING, ..PLAIN },
    Spec { name: "maint_notifications", arity: -3, flags: CLIENT_FLAGS | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(client_maint_notifications),
        doc: doc("7.4.0", "Asks for a MOVING push message before this node stops or drains. The message names no endpoint, whichever type is requested.", "ON | OFF [MOVING-ENDPOINT-TYPE type]"), ..PLAIN },
    Spec { name: "no-evict", arity: 3, flags: ADMIN | CLIENT_FLAGS | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(client_no_evict),
        doc: doc("7.0.0", "Exempts the connection from maxmemory-clients, and makes it the last to be closed when memory is short.", "ON | OFF"), ..PLAIN },
    Spec { name: "no-touch", arity: 3, flags: CLIENT_FLAGS | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(client_no_touch),
        doc: doc("7.2.0", "Accepts only OFF, because every client's reads count as accesses.", "ON | OFF"), ..PLAIN },
    Spec { name: "pause", arity: -3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_pause),
        doc: doc("3.0.0", "Delays client commands on this node for the given time, and the removal of expired and evicted keys on all nodes.", "timeout [WRITE | ALL]"), ..PLAIN },
    Spec { name: "reply", arity: 3, flags: CLIENT_FLAGS | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(client_reply),
        doc: doc("3.2.0", "Turns replies on or off, or skips the next reply.", "ON | OFF | SKIP"), ..PLAIN },
    Spec { name: "setinfo", arity: 4, flags: CLIENT_FLAGS | SENTINEL | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(client_setinfo),
        doc: doc("7.2.0", "Records the name or version of the client library.", "LIB-NAME libname | LIB-VER libver"), ..PLAIN },
    Spec { name: "setname", arity: 3, flags: CLIENT_FLAGS | SENTINEL | CONNECTION_STATE, keys: NO_KEYS, run: Run::Session(client_setname),
        doc: doc("2.6.9", "Assigns a name to the connection.", "connection-name"), ..PLAIN },
    Spec { name: "tracking", arity: -3, flags: CLIENT_FLAGS | CONNECTION_STATE, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Track),
        doc: doc("6.0.0", "Turns invalidation messages for client-side caching on or off.", "ON | OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]"), ..PLAIN },
    Spec { name: "trackinginfo", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(tracking_info),
        doc: doc("6.2.0", "Returns the connection's tracking settings.", ""), ..PLAIN },
    Spec { name: "unblock", arity: -3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_unblock),
        doc: doc("5.0.0", "Ends the wait of a blocked client on this node.", "client-id [TIMEOUT | ERROR]"), ..PLAIN },
    Spec { name: "unpause", arity: 2, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_unpause),
        doc: doc("6.2.0", "Ends CLIENT PAUSE.", ""), ..PLAIN },
];

fn ping(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    match call.argv.len() {
        // A RESP2 subscriber expects replies in the shape of a pub/sub message.
        1 | 2 if call.client.topics.any() && !call.client.resp3 => {
            reply.array(2);
            reply.bulk(b"pong");
            reply.bulk(call.argv.get(1));
        }
        1 => reply.simple("PONG"),
        2 => reply.bulk(call.argv.get(1)),
        _ => return Err(wrong_arity_text("ping").into()),
    }
    Ok(())
}

fn echo(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.bulk(call.argv.get(1));
    Ok(())
}

fn quit(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.ok();
    *call.action = SessionAction::Close;
    Ok(())
}

fn reset(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    call.client.reset();
    reply.set_resp3(false);
    reply.simple("RESET");
    *call.action = SessionAction::Reset;
    Ok(())
}

fn select(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    call.client.table = table_index(call.argv.get(1))?;
    reply.ok();
    Ok(())
}

/// The longest name of a client or its library. The slow log and `ACL LOG` keep copies after the
/// client has gone.
const NAME_BYTES_MAX: usize = 8 << 10;

const INVALID_NAME: CommandError =
    CommandError::new(&"ERR Client names cannot contain spaces, newlines or special characters.");

/// Returns whether a name is valid in a `CLIENT LIST` line, which allows only printable ASCII
/// without spaces.
fn is_valid_name(name: &[u8]) -> CommandResult<bool> {
    if name.len() > NAME_BYTES_MAX {
        return Err(format!("ERR the name is longer than {NAME_BYTES_MAX} bytes").into());
    }
    Ok(name.iter().all(|byte| (b'!'..=b'~').contains(byte)))
}

/// The parsed arguments of `HELLO`.
#[derive(Default)]
pub struct HelloOptions<'a> {
    resp3: Option<bool>,
    name: Option<String>,
    /// The user name and password of the `AUTH` option.
    pub login: Option<(&'a [u8], &'a [u8])>,
}

impl HelloOptions<'_> {
    /// Parses the arguments of `HELLO`.
    ///
    /// # Errors
    ///
    /// Returns the error message for the client if the protocol version or an option is invalid.
    pub fn read(argv: Argv<'_>) -> CommandResult<HelloOptions<'_>> {
        let resp3 = match parse_int(argv.get(1)) {
            _ if argv.len() == 1 => None,
            Some(version @ (2 | 3)) => Some(version == 3),
            Some(_) => return Err("NOPROTO unsupported protocol version".into()),
            None => return Err("ERR Protocol version is not an integer or out of range".into()),
        };
        let (mut options, mut at) = (HelloOptions { resp3, ..HelloOptions::default() }, 2);
        while at < argv.len() {
            let (option, more) = (argv.get(at), argv.len() - 1 - at);
            if option.eq_ignore_ascii_case(b"auth") && more >= 2 {
                options.login = Some((argv.get(at + 1), argv.get(at + 2)));
                at += 3;
            } else if option.eq_ignore_ascii_case(b"setname") && more >= 1 {
                if !is_valid_name(argv.get(at + 1))? {
                    return Err(INVALID_NAME);
                }
                options.name = Some(text(argv, at + 1));
                at += 2;
            } else {
                let shown = clip(option, usize::MAX);
                return Err([b"ERR Syntax error in HELLO option '".as_slice(), shown, b"'"]
                    .concat()
                    .into());
            }
        }
        Ok(options)
    }
}

/// Applies the `HELLO` options of an authenticated client and writes the reply.
pub fn hello(client: &mut Client, options: HelloOptions<'_>, reply: &mut Reply<'_>) {
    let resp3 = options.resp3.unwrap_or(client.resp3);
    client.resp3 = resp3;
    if let Some(name) = options.name {
        client.name = name;
    }
    reply.set_resp3(resp3);
    reply.map(7);
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(REDIS_VERSION.as_bytes());
    reply.bulk(b"proto");
    reply.int(if resp3 { 3 } else { 2 });
    reply.bulk(b"id");
    reply.int(client.id as i64);
    reply.bulk(b"mode");
    reply.bulk(match () {
        () if client.is_sentinel => b"sentinel",
        () if client.is_cluster_mode => b"cluster",
        () => b"standalone",
    });
    reply.bulk(b"role");
    reply.bulk(if client.is_sentinel { b"sentinel" } else { b"master" });
    reply.bulk(b"modules");
    if client.is_sentinel { reply.array(0) } else { crate::modules::put_modules(reply) }
}

fn client_id(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.int(call.client.id as i64);
    Ok(())
}

fn client_getname(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let name = call.client.name.as_bytes();
    reply.bulk_or_nil((!name.is_empty()).then_some(name));
    Ok(())
}

fn client_setname(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if !is_valid_name(call.argv.get(2))? {
        return Err(INVALID_NAME);
    }
    call.client.name = text(call.argv, 2);
    reply.ok();
    Ok(())
}

fn client_setinfo(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let option = call.argv.get(2);
    let (field, label) = match () {
        () if option.eq_ignore_ascii_case(b"lib-name") => (&mut call.client.lib_name, "lib-name"),
        () if option.eq_ignore_ascii_case(b"lib-ver") => (&mut call.client.lib_ver, "lib-ver"),
        () => {
            let shown = clip(option, usize::MAX);
            return Err([b"ERR Unrecognized option '".as_slice(), shown, b"'"].concat().into());
        }
    };
    if !is_valid_name(call.argv.get(3))? {
        return Err(
            format!("ERR {label} cannot contain spaces, newlines or special characters.").into()
        );
    }
    *field = text(call.argv, 3);
    reply.ok();
    Ok(())
}

fn client_info(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let now = call.client.active_at;
    reply.verbatim("txt", call.client.info().describe(now, call.commands.full_name).as_bytes());
    Ok(())
}

fn client_list(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let argv = call.argv;
    let option = |name: &str| argv.get(2).eq_ignore_ascii_case(name.as_bytes());
    let mut selection = ClientFilter::default();
    match argv.len() {
        2 => {}
        4 if option("type") => selection.of_type = Some(client_type(argv.get(3))?),
        4.. if option("id") => {
            let id = |arg| parse_int(arg).map(|id| id as u64);
            let ids: Option<Vec<u64>> = argv.from(3).map(id).collect();
            let mut ids = ids.ok_or("ERR Invalid client ID")?;
            ids.sort_unstable();
            selection.ids = Some(ids);
        }
        _ => return Err(unsupported::client_filter(argv.from(2)).map_or(SYNTAX, Into::into)),
    }
    broadcast(WorkerRequest::Clients, NodeReplyFormat::Clients(selection))
}

fn client_type(arg: &[u8]) -> CommandResult<ClientType> {
    let unknown = || [b"ERR Unknown client type '", clip(arg, usize::MAX), b"'"].concat().into();
    ClientType::named(arg).ok_or_else(unknown)
}

fn client_kill(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let argv = call.argv;
    let mut selection = ClientFilter::default();
    if argv.len() == 3 {
        selection.address = Some(argv.get(2).to_vec());
        return broadcast(WorkerRequest::Kill(Box::new(selection)), NodeReplyFormat::Killed);
    }
    if !argv.len().is_multiple_of(2) {
        return Err(SYNTAX);
    }
    selection.except = Some(call.client.id);
    for at in (2..argv.len()).step_by(2) {
        let (option, value) = (argv.get(at), argv.get(at + 1));
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        match () {
            () if is("id") => match parse_int(value) {
                Some(id @ 1..) => selection.ids = Some(vec![id as u64]),
                _ => return Err("ERR client-id should be greater than 0".into()),
            },
            () if is("addr") => selection.address = Some(value.to_vec()),
            () if is("laddr") => selection.local_address = Some(value.to_vec()),
            () if is("type") => selection.of_type = Some(client_type(value)?),
            () if is("user") => selection.user = Some(value.to_vec()),
            () if is("maxage") => match parse_int(value) {
                Some(seconds @ 1..) => {
                    let age = seconds.unsigned_abs().saturating_mul(1000);
                    selection.connected_by =
                        Some(Millis(call.client.active_at.0.saturating_sub(age)));
                }
                Some(_) => return Err("ERR maxage should be greater than 0".into()),
                None => return Err("ERR maxage is not an integer or out of range".into()),
            },
            () if is("skipme") && value.eq_ignore_ascii_case(b"yes") => {
                selection.except = Some(call.client.id);
            }
            () if is("skipme") && value.eq_ignore_ascii_case(b"no") => selection.except = None,
            () if is("skipme") => return Err(SYNTAX),
            () => return Err(unsupported::client_filter([option]).map_or(SYNTAX, Into::into)),
        }
    }
    broadcast(WorkerRequest::Kill(Box::new(selection)), NodeReplyFormat::Sum)
}

fn client_pause(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let argv = call.argv;
    let mode = argv.get(3);
    let writes_only = match argv.len() {
        3 => false,
        4 if mode.eq_ignore_ascii_case(b"write") => true,
        4 if mode.eq_ignore_ascii_case(b"all") => false,
        4 => return Err("ERR CLIENT PAUSE mode must be WRITE or ALL".into()),
        _ => return Err(wrong_subcommand("client", argv.get(1))),
    };
    match parse_int(argv.get(2)) {
        None => Err("ERR timeout is not an integer or out of range".into()),
        Some(..0) => Err("ERR timeout is negative".into()),
        Some(ms) => {
            let until = Millis(call.client.active_at.0.saturating_add(ms as u64));
            broadcast(WorkerRequest::Pause { until, writes_only }, NodeReplyFormat::Ok)
        }
    }
}

fn client_unpause(_: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    broadcast(WorkerRequest::Unpause, NodeReplyFormat::Ok)
}

fn client_no_touch(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    match switch(call.argv.get(2)) {
        Some(true) => return Err(
            "ERR CLIENT NO-TOUCH ON is not supported by Quorate: inspect keys with SCAN, EXISTS, \
             TYPE, TTL and OBJECT, which do not count as accesses"
                .into(),
        ),
        Some(false) => reply.ok(),
        None => return Err(SYNTAX),
    }
    Ok(())
}

fn client_no_evict(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let is_on = switch(call.argv.get(2)).ok_or(SYNTAX)?;
    call.client.no_evict = is_on;
    reply.ok();
    Ok(())
}

fn client_maint_notifications(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let argv = call.argv;
    let is_on = switch(argv.get(2)).ok_or(SYNTAX)?;
    let has_type = argv.len() == 5 && argv.get(3).eq_ignore_ascii_case(b"moving-endpoint-type");
    if argv.len() != 3 && !has_type {
        return Err(SYNTAX);
    }
    call.client.accepts_notices = is_on;
    reply.ok();
    Ok(())
}

/// Parses `ON` or `OFF`.
fn switch(arg: &[u8]) -> Option<bool> {
    let is_on = arg.eq_ignore_ascii_case(b"on");
    (is_on || arg.eq_ignore_ascii_case(b"off")).then_some(is_on)
}

fn client_reply(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let client = call.client;
    let arg = call.argv.get(2);
    match () {
        () if arg.eq_ignore_ascii_case(b"on") => {
            client.reply_mode = ReplyMode::On;
            reply.ok();
        }
        () if arg.eq_ignore_ascii_case(b"off") => client.reply_mode = ReplyMode::Off,
        () if arg.eq_ignore_ascii_case(b"skip") => {
            if client.reply_mode != ReplyMode::Off {
                client.reply_mode = ReplyMode::SkipNext;
            }
        }
        () => return Err(SYNTAX),
    }
    Ok(())
}

fn client_unblock(call: NodeCall<'_>, _: &mut Reply<'_>) -> NodeResult {
    let argv = call.argv;
    let reason = argv.get(3);
    let by_error = reason.eq_ignore_ascii_case(b"error");
    match parse_int(argv.get(2)) {
        _ if argv.len() > 4
            || argv.len() == 4 && !by_error && !reason.eq_ignore_ascii_case(b"timeout") =>
        {
            Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into())
        }
        None => Err(NOT_AN_INTEGER),
        Some(id) => {
            // Client ids start at 1, so 0 matches no client.
            let client = u64::try_from(id).unwrap_or(0);
            broadcast(WorkerRequest::Unblock { client, by_error }, NodeReplyFormat::Sum)
        }
    }
}

fn caching(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let is = |arg: &str| call.argv.get(2).eq_ignore_ascii_case(arg.as_bytes());
    let mode = &mut call.client.tracking;
    match () {
        () if !mode.opts_in && !mode.opts_out => return Err(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled"
                .into(),
        ),
        () if is("yes") && !mode.opts_in => {
            return Err(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."
                    .into(),
            );
        }
        () if is("no") && !mode.opts_out => {
            return Err(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."
                    .into(),
            );
        }
        () if is("yes") || is("no") => {
            mode.caching = Some(is("yes"));
            reply.ok();
        }
        () => return Err(SYNTAX),
    }
    Ok(())
}

fn getredir(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.int(redirection(&call.client.tracking));
    Ok(())
}

fn tracking_info(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let mode = &call.client.tracking;
    let flags = [
        (mode.is_on, "on"),
        (!mode.is_on, "off"),
        (mode.is_broadcast, "bcast"),
        (mode.opts_in, "optin"),
        (mode.opts_in && mode.caching.is_some(), "caching-yes"),
        (mode.opts_out, "optout"),
        (mode.opts_out && mode.caching.is_some(), "caching-no"),
        (mode.no_loop, "noloop"),
        (mode.is_broken, "broken_redirect"),
    ];
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.iter().filter(|(is, _)| *is).count());
    flags.iter().filter(|(is, _)| *is).for_each(|(_, name)| reply.bulk(name.as_bytes()));
    reply.bulk(b"redirect");
    reply.int(redirection(mode));
    reply.bulk(b"prefixes");
    reply.array(mode.prefixes.len());
    mode.prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    Ok(())
}
