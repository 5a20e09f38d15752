//! Connection commands, such as `HELLO`, `PING`, `SELECT` and `CLIENT`.

use super::acl::AclCommand;
use super::argv::Argv;
use super::client::{Client, ReplyMode, SessionAction, is_valid_name, text};
use super::error::{CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX, clip};
use super::node_query::{ClientFilter, ClientType, NodeQuery, NodeReplyFormat, WorkerRequest};
use super::pubsub::PubSubCall;
use super::reply::Reply;
use super::spec::{
    ADMIN, ALLOW_BUSY, CommandGroup, Doc, FAST, LOADING, NO_AUTH, NO_KEYS, NOSCRIPT, Run, STALE,
    Spec,
};
use super::stats::{NodeStats, REDIS_VERSION};
use super::{tracking, unsupported};
use quorate_base::ids::{Millis, TableIndex};
use quorate_store::number::parse_int;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc { group: CommandGroup::Connection, since, complexity: "O(1)", summary, syntax }
}

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "auth", arity: -2, flags: NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY, keys: NO_KEYS, run: Run::Acl(AclCommand::Auth),
        doc: doc("1.0.0", "Authenticates the connection as a user.", "[username] password") },
    Spec { name: "client", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: CLIENT, bare: None },
        doc: doc("2.4.0", "Groups the subcommands for client connections.", "") },
    Spec { name: "echo", arity: 2, flags: FAST | LOADING | STALE, keys: NO_KEYS, run: Run::Session(echo),
        doc: doc("1.0.0", "Returns its argument.", "message") },
    Spec { name: "hello", arity: -1, flags: NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY, keys: NO_KEYS, run: Run::Acl(AclCommand::Hello),
        doc: doc("6.0.0", "Selects the protocol version and returns server details.", "[protover [AUTH username password] [SETNAME clientname]]") },
    Spec { name: "ping", arity: -1, flags: FAST, keys: NO_KEYS, run: Run::Session(ping),
        doc: doc("1.0.0", "Returns PONG, or its argument if given.", "[message]") },
    Spec { name: "quit", arity: -1, flags: ALLOW_BUSY | NOSCRIPT | LOADING | STALE | FAST | NO_AUTH, keys: NO_KEYS, run: Run::Session(quit),
        doc: doc("1.0.0", "Closes the connection.", "") },
    Spec { name: "reset", arity: 1, flags: NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY, keys: NO_KEYS, run: Run::Session(reset),
        doc: doc("6.2.0", "Restores the connection's initial state.", "") },
    Spec { name: "select", arity: 2, flags: LOADING | STALE | FAST, keys: NO_KEYS, run: Run::Session(select),
        doc: doc("1.0.0", "Selects the connection's table.", "index") },
];

const CLIENT_FLAGS: u32 = NOSCRIPT | LOADING | STALE;

#[rustfmt::skip]
const CLIENT: &[Spec] = &[
    Spec { name: "caching", arity: 3, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(tracking::caching),
        doc: doc("6.0.0", "Controls whether the keys read by the next command are tracked.", "YES | NO") },
    Spec { name: "getname", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_getname),
        doc: doc("2.6.9", "Returns the connection's name.", "") },
    Spec { name: "getredir", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(tracking::getredir),
        doc: doc("6.0.0", "Returns the ID of the client that receives this connection's invalidations.", "") },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(client_help),
        doc: doc("5.0.0", "Lists the subcommands.", "") },
    Spec { name: "id", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_id),
        doc: doc("5.0.0", "Returns the connection's ID.", "") },
    Spec { name: "info", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_info),
        doc: doc("6.2.0", "Describes the current connection.", "") },
    Spec { name: "kill", arity: -3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_kill),
        doc: doc("2.4.0", "Closes client connections on this node.", "ip:port | ID client-id | ADDR ip:port | LADDR ip:port | TYPE type | USER username | MAXAGE seconds | SKIPME YES | NO ...") },
    Spec { name: "list", arity: -2, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_list),
        doc: doc("2.4.0", "Lists the client connections on this node.", "[TYPE NORMAL | MASTER | REPLICA | PUBSUB] [ID client-id [client-id ...]]") },
    Spec { name: "no-evict", arity: 3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_no_evict),
        doc: doc("7.0.0", "Sets the flag e in CLIENT LIST. No connection is ever evicted to free memory.", "ON | OFF") },
    Spec { name: "no-touch", arity: 3, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_no_touch),
        doc: doc("7.2.0", "Accepts only OFF, because every client's reads count as accesses.", "ON | OFF") },
    Spec { name: "pause", arity: -3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_pause),
        doc: doc("3.0.0", "Delays client commands on this node for the given time.", "timeout [WRITE | ALL]") },
    Spec { name: "reply", arity: 3, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_reply),
        doc: doc("3.2.0", "Turns replies on or off, or skips the next reply.", "ON | OFF | SKIP") },
    Spec { name: "setinfo", arity: 4, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_setinfo),
        doc: doc("7.2.0", "Records the name or version of the client library.", "LIB-NAME libname | LIB-VER libver") },
    Spec { name: "setname", arity: 3, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(client_setname),
        doc: doc("2.6.9", "Assigns a name to the connection.", "connection-name") },
    Spec { name: "tracking", arity: -3, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::PubSub(PubSubCall::Track),
        doc: doc("6.0.0", "Turns invalidation messages for client-side caching on or off.", "ON | OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]") },
    Spec { name: "trackinginfo", arity: 2, flags: CLIENT_FLAGS, keys: NO_KEYS, run: Run::Session(tracking::info),
        doc: doc("6.2.0", "Returns the connection's tracking settings.", "") },
    Spec { name: "unblock", arity: -3, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_unblock),
        doc: doc("5.0.0", "Ends the wait of a blocked client on this node.", "client-id [TIMEOUT | ERROR]") },
    Spec { name: "unpause", arity: 2, flags: ADMIN | CLIENT_FLAGS, keys: NO_KEYS, run: Run::Node(client_unpause),
        doc: doc("6.2.0", "Ends CLIENT PAUSE.", "") },
];

fn ping(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    match argv.len() {
        // A RESP2 subscriber expects replies in the shape of a pub/sub message.
        1 | 2 if client.topics.any() && !client.resp3 => {
            reply.array(2);
            reply.bulk(b"pong");
            reply.bulk(argv.get(1));
        }
        1 => reply.simple("PONG"),
        2 => reply.bulk(argv.get(1)),
        _ => super::wrong_arity("ping", reply),
    }
    SessionAction::Continue
}

fn echo(_: &mut Client, _: &NodeStats, argv: Argv<'_>, reply: &mut Reply<'_>) -> SessionAction {
    reply.bulk(argv.get(1));
    SessionAction::Continue
}

fn quit(_: &mut Client, _: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) -> SessionAction {
    reply.ok();
    SessionAction::Close
}

fn reset(client: &mut Client, _: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) -> SessionAction {
    client.reset();
    reply.set_resp3(false);
    reply.simple("RESET");
    SessionAction::Reset
}

fn select(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let Some(index) = parse_int(argv.get(1)) else { return reply_error(reply, &NOT_AN_INTEGER) };
    if i32::try_from(index).is_err() {
        // Redis reads the index as a C int.
        let (min, max) = (i32::MIN, i32::MAX);
        let text = format!("ERR value is out of range, value must between {min} and {max}");
        return reply_error(reply, &text);
    }
    match u8::try_from(index).ok().and_then(TableIndex::new) {
        None => reply.error("ERR DB index is out of range"),
        Some(table) => {
            client.table = table;
            reply.ok();
        }
    }
    SessionAction::Continue
}

const INVALID_NAME: CommandError =
    CommandError::new(&"ERR Client names cannot contain spaces, newlines or special characters.");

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
                if !is_valid_name(argv.get(at + 1)) {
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
    reply.array(0);
}

fn reply_error(reply: &mut Reply<'_>, error: &(impl AsRef<[u8]> + ?Sized)) -> SessionAction {
    reply.error(error);
    SessionAction::Continue
}

fn client_id(
    client: &mut Client,
    _: &NodeStats,
    _: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    reply.int(client.id as i64);
    SessionAction::Continue
}

fn client_getname(
    client: &mut Client,
    _: &NodeStats,
    _: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let name = client.name.as_bytes();
    reply.bulk_or_nil((!name.is_empty()).then_some(name));
    SessionAction::Continue
}

fn client_setname(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    if !is_valid_name(argv.get(2)) {
        return reply_error(reply, &INVALID_NAME);
    }
    client.name = text(argv, 2);
    reply.ok();
    SessionAction::Continue
}

fn client_setinfo(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let option = argv.get(2);
    let (field, label) = match () {
        () if option.eq_ignore_ascii_case(b"lib-name") => (&mut client.lib_name, "lib-name"),
        () if option.eq_ignore_ascii_case(b"lib-ver") => (&mut client.lib_ver, "lib-ver"),
        () => {
            let shown = clip(option, usize::MAX);
            reply.error_bytes(&[b"ERR Unrecognized option '".as_slice(), shown, b"'"].concat());
            return SessionAction::Continue;
        }
    };
    if !is_valid_name(argv.get(3)) {
        let text = format!("ERR {label} cannot contain spaces, newlines or special characters.");
        return reply_error(reply, &text);
    }
    *field = text(argv, 3);
    reply.ok();
    SessionAction::Continue
}

fn client_info(
    client: &mut Client,
    _: &NodeStats,
    _: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let now = client.active_at;
    reply.verbatim("txt", client.info().describe(now).as_bytes());
    SessionAction::Continue
}

fn client_list(
    _: &Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Option<NodeQuery> {
    let option = |name: &str| argv.get(2).eq_ignore_ascii_case(name.as_bytes());
    let mut selection = ClientFilter::default();
    match argv.len() {
        2 => {}
        4 if option("type") => selection.of_type = Some(client_type(argv.get(3), reply)?),
        4.. if option("id") => {
            let id = |arg| parse_int(arg).map(|id| id as u64);
            let Some(mut ids) = argv.from(3).map(id).collect::<Option<Vec<u64>>>() else {
                return reject(reply, "ERR Invalid client ID");
            };
            ids.sort_unstable();
            selection.ids = Some(ids);
        }
        _ => {
            return reject(
                reply,
                &unsupported::client_filter(argv.from(2)).map_or(SYNTAX, Into::into),
            );
        }
    }
    Some(NodeQuery::Broadcast(WorkerRequest::Clients, NodeReplyFormat::Clients(selection)))
}

fn reject(reply: &mut Reply<'_>, error: &(impl AsRef<[u8]> + ?Sized)) -> Option<NodeQuery> {
    reply.error(error);
    None
}

/// Parses a client type. Writes an error reply and returns `None` if the type is unknown.
fn client_type(arg: &[u8], reply: &mut Reply<'_>) -> Option<ClientType> {
    let named = ClientType::named(arg);
    if named.is_none() {
        let shown = clip(arg, usize::MAX);
        reply.error_bytes(&[b"ERR Unknown client type '".as_slice(), shown, b"'"].concat());
    }
    named
}

fn client_kill(
    client: &Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Option<NodeQuery> {
    let mut selection = ClientFilter::default();
    if argv.len() == 3 {
        selection.address = Some(argv.get(2).to_vec());
        return Some(NodeQuery::Broadcast(
            WorkerRequest::Kill(Box::new(selection)),
            NodeReplyFormat::Killed,
        ));
    }
    if !argv.len().is_multiple_of(2) {
        return reject(reply, &SYNTAX);
    }
    selection.except = Some(client.id);
    for at in (2..argv.len()).step_by(2) {
        let (option, value) = (argv.get(at), argv.get(at + 1));
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        match () {
            () if is("id") => match parse_int(value) {
                Some(id @ 1..) => selection.ids = Some(vec![id as u64]),
                _ => return reject(reply, "ERR client-id should be greater than 0"),
            },
            () if is("addr") => selection.address = Some(value.to_vec()),
            () if is("laddr") => selection.local_address = Some(value.to_vec()),
            () if is("type") => selection.of_type = Some(client_type(value, reply)?),
            () if is("user") => selection.user = Some(value.to_vec()),
            () if is("maxage") => match parse_int(value) {
                Some(seconds @ 1..) => {
                    let age = seconds.unsigned_abs().saturating_mul(1000);
                    selection.connected_by = Some(Millis(client.active_at.0.saturating_sub(age)));
                }
                Some(_) => return reject(reply, "ERR maxage should be greater than 0"),
                None => return reject(reply, "ERR maxage is not an integer or out of range"),
            },
            () if is("skipme") && value.eq_ignore_ascii_case(b"yes") => {
                selection.except = Some(client.id);
            }
            () if is("skipme") && value.eq_ignore_ascii_case(b"no") => selection.except = None,
            () if is("skipme") => return reject(reply, &SYNTAX),
            () => {
                return reject(
                    reply,
                    &unsupported::client_filter([option]).map_or(SYNTAX, Into::into),
                );
            }
        }
    }
    Some(NodeQuery::Broadcast(WorkerRequest::Kill(Box::new(selection)), NodeReplyFormat::Sum))
}

fn client_pause(
    client: &Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Option<NodeQuery> {
    let mode = argv.get(3);
    let writes_only = match argv.len() {
        3 => false,
        4 if mode.eq_ignore_ascii_case(b"write") => true,
        4 if mode.eq_ignore_ascii_case(b"all") => false,
        4 => return reject(reply, "ERR CLIENT PAUSE mode must be WRITE or ALL"),
        _ => {
            super::wrong_subcommand("client", argv.get(1), reply);
            return None;
        }
    };
    match parse_int(argv.get(2)) {
        None => reject(reply, "ERR timeout is not an integer or out of range"),
        Some(..0) => reject(reply, "ERR timeout is negative"),
        Some(ms) => {
            let until = Millis(client.active_at.0.saturating_add(ms as u64));
            Some(NodeQuery::Broadcast(
                WorkerRequest::Pause { until, writes_only },
                NodeReplyFormat::Ok,
            ))
        }
    }
}

fn client_unpause(_: &Client, _: &NodeStats, _: Argv<'_>, _: &mut Reply<'_>) -> Option<NodeQuery> {
    Some(NodeQuery::Broadcast(WorkerRequest::Unpause, NodeReplyFormat::Ok))
}

fn client_no_touch(
    _: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    match switch(argv.get(2)) {
        Some(true) => reply.error(
            "ERR CLIENT NO-TOUCH ON is not supported by Quorate: inspect keys with SCAN, EXISTS, \
             TYPE, TTL and OBJECT, which do not count as accesses",
        ),
        Some(false) => reply.ok(),
        None => reply.error(&SYNTAX),
    }
    SessionAction::Continue
}

/// Records the flag. As in Redis without `maxmemory-clients`, no connection is evicted either way.
fn client_no_evict(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let Some(is_on) = switch(argv.get(2)) else { return reply_error(reply, &SYNTAX) };
    client.no_evict = is_on;
    reply.ok();
    SessionAction::Continue
}

/// Parses `ON` or `OFF`.
fn switch(arg: &[u8]) -> Option<bool> {
    let is_on = arg.eq_ignore_ascii_case(b"on");
    (is_on || arg.eq_ignore_ascii_case(b"off")).then_some(is_on)
}

fn client_reply(
    client: &mut Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let arg = argv.get(2);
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
        () => reply.error(&SYNTAX),
    }
    SessionAction::Continue
}

fn client_unblock(
    _: &Client,
    _: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Option<NodeQuery> {
    let reason = argv.get(3);
    let by_error = reason.eq_ignore_ascii_case(b"error");
    match parse_int(argv.get(2)) {
        _ if argv.len() > 4
            || argv.len() == 4 && !by_error && !reason.eq_ignore_ascii_case(b"timeout") =>
        {
            reject(reply, "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
        }
        None => reject(reply, &NOT_AN_INTEGER),
        Some(id) => {
            // Client ids start at 1, so 0 matches no client.
            let client = u64::try_from(id).unwrap_or(0);
            Some(NodeQuery::Broadcast(
                WorkerRequest::Unblock { client, by_error },
                NodeReplyFormat::Sum,
            ))
        }
    }
}

fn client_help(_: &mut Client, _: &NodeStats, _: Argv<'_>, reply: &mut Reply<'_>) -> SessionAction {
    super::help("CLIENT", CLIENT, reply);
    SessionAction::Continue
}
