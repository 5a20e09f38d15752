//! Single commands received over HTTP, which need no Session (the task of a Redis connection).
//!
//! They are executed like any client's commands: they obey `CLIENT PAUSE`, appear in `MONITOR`, and
//! count in the statistics.

use super::guard::{check_state, needs_majority};
use super::place;
use super::request::count_operation;
use crate::actors::budgets::Share;
use crate::actors::executor::{Executor, ReplyLimit, slowlog_args};
use crate::actors::worker::WorkerState;
use crate::metrics::CommandClass;
use crate::net::http::{Admit, Caller, ClientCredentials, Command, CommandReply};
use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_acl::guard::{NO_LOGIN, UNCONFIRMED};
use quorate_acl::ticket;
use quorate_acl::user::{DEFAULT, User};
use quorate_base::ids::PartitionId;
use quorate_batch::Batch;
use quorate_batch::admission::ShareSize;
use quorate_batch::refusal::Refusal;
use quorate_batch::retry::RetryBudget;
use quorate_cluster::presence::Period;
use quorate_commands::CommandError;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::client::Client;
use quorate_commands::plan::{self, Plan};
use quorate_commands::refusal_text;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{self, Spec, WRITE};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::task::Poll;
use tokio::sync::oneshot;
use tokio::time::Instant;

const STOPPING: &str = "CLUSTERDOWN the node is stopping";
const UNKNOWN: &str = "UNKNOWN the node stopped during the write: it may have been applied";

/// Authenticates an HTTP request, and replies with the caller's identity or an error.
pub async fn admit(admit: Admit, worker: Rc<WorkerState>) {
    let Admit { address, period, proof, is_for_keys, wants_ticket, mut reply } = admit;
    if is_for_keys && !worker.router.gate.pass(period).await {
        return drop(reply.send(Err(refusal_text(&Refusal::Absent).into())));
    }
    let client = Client::new(0, address.to_string(), String::new(), worker.setup.steady());
    let is_certified = matches!(proof, ClientCredentials::Certificate(_));
    // A ticket must not renew itself.
    let wants_ticket = wants_ticket
        && matches!(proof, ClientCredentials::Password(..) | ClientCredentials::Token(_));
    let issue = |user: Option<&User>| {
        let ticket = worker.logins.issue_ticket(user.map_or(&[][..], |user| user.name()))?;
        Some(BASE64_STANDARD.encode(ticket))
    };
    let caller = |user: Option<Arc<User>>| Caller {
        address,
        period,
        ticket: wants_ticket.then(|| issue(user.as_deref())).flatten(),
        is_authenticated: is_certified
            || user.as_ref().is_none_or(|user| !user.takes_any_password()),
        user: user.as_ref().map(|user| user.name().clone()),
        acl: user.unwrap_or_else(token_user),
    };
    tokio::select! {
        biased;
        found = identify(proof, is_for_keys, client, &worker) => drop(reply.send(found.map(caller))),
        () = reply.closed() => {}
    }
}

/// Returns the permissions of the HTTP token in the console: all keys, but no administration.
/// `@write` includes `FUNCTION LOAD`, whose code would run with the permissions of its callers.
fn token_user() -> Arc<User> {
    static USER: LazyLock<Arc<User>> = LazyLock::new(|| {
        let rules = b"on ~* +@read +@write -@dangerous -@scripting +info +ping";
        Arc::new(User::parse(b"(token)", rules).unwrap_or_default())
    });
    USER.clone()
}

async fn identify(
    proof: ClientCredentials,
    is_for_keys: bool,
    mut client: Client,
    worker: &WorkerState,
) -> Result<Option<Arc<User>>, CommandError> {
    worker.logins.await_users().await;
    let (users, token) = (worker.logins.users(), worker.setup.credentials.borrow().token);
    let is_open = !worker.setup.is_protected && users.are_open();
    let user = match proof {
        ClientCredentials::Certificate(name)
            if !is_for_keys && users.get(name.as_bytes()).is_none_or(|user| user.is_on()) =>
        {
            return Ok(None);
        }
        ClientCredentials::Certificate(name) => match users.get(name.as_bytes()) {
            Some(user) => user.is_on().then(|| user.clone()),
            None => users.authenticate(DEFAULT, None).cloned(),
        },
        ClientCredentials::None | ClientCredentials::Token(_) | ClientCredentials::Ticket(_)
            if is_open =>
        {
            users.get(DEFAULT).cloned()
        }
        // The credentials are probably meant for a proxy in front of the node.
        ClientCredentials::Password(name, _) if is_open && users.get(&name).is_none() => {
            users.get(DEFAULT).cloned()
        }
        ClientCredentials::Password(name, password) => {
            let user = worker.logins.authenticate(&client, &name, password).await?;
            // If a token or certificates protect the node, a user without a password does not count
            // as authenticated.
            Some(user).filter(|user| !user.takes_any_password() || !worker.setup.is_protected)
        }
        ClientCredentials::Token(shown) => {
            if worker
                .logins
                .attempt(&client, b"", || token.filter(|token| *token == shown))
                .await?
                .is_some()
            {
                return Ok(None);
            }
            worker.logins.refuse(format!("invalid HTTP token from {}", client.address));
            None
        }
        ClientCredentials::Ticket(ticket) => {
            let name = ticket::user_of(&ticket);
            let check = || {
                worker
                    .logins
                    .accepts_ticket(&ticket)
                    .then(|| worker.logins.users().get(name).cloned())
            };
            if let Some(user) = worker.logins.attempt(&client, name, check).await? {
                return Ok(user);
            }
            worker.logins.refuse(format!("invalid console ticket from {}", client.address));
            None
        }
        ClientCredentials::None => None,
    };
    let user = user.ok_or(
        "NOAUTH authentication required: send the token, a user's password, or a \
         user's client certificate",
    )?;
    client.user = Some(user.name().clone());
    if !is_for_keys {
        check(ArgvBuf::from_iter(["info"]).argv(), &client, worker)?;
    }
    Ok(Some(user))
}

/// Checks a command against the rules of the client's user, if it has one.
fn check(argv: Argv<'_>, client: &Client, worker: &WorkerState) -> Result<(), CommandError> {
    let Some(name) = &client.user else { return Ok(()) };
    let users = worker.logins.users();
    let (user, spec) = users.get(name).zip(spec::find(argv)).ok_or(NO_LOGIN)?;
    user.rights().check(spec, argv).map_err(|denial| {
        let client = Client { last: Some(spec), ..client.clone() };
        worker.logins.deny(denial.clone(), "toplevel", &client);
        denial.error(user.name()).into()
    })
}

/// Executes a command and sends its reply.
pub async fn run(command: Command, worker: Rc<WorkerState>) {
    // Count the request as a client, so that shutdown waits for it.
    let connected = worker.setup.connected.clone();
    connected.fetch_add(1, Ordering::Relaxed);
    execute(command, worker).await;
    connected.fetch_sub(1, Ordering::Relaxed);
}

async fn execute(command: Command, worker: Rc<WorkerState>) {
    let Command { client, table, args, mut reply } = command;
    let (now, period) = (worker.setup.steady(), client.period);
    let mut client = Client {
        table,
        user: client.user,
        ..Client::new(0, client.address.to_string(), String::new(), now)
    };
    let args: ArgvBuf = args.into_iter().collect();
    let (mut out, mut share) = (Vec::new(), None);
    if let Some(spec) =
        quorate_commands::resolve(args.argv(), false, &mut Reply::new(&mut out, false))
    {
        if !wait_for_pause(spec, &worker, &mut reply).await {
            return;
        }
        let _token = worker.clients.request_token();
        // Reject the command instead of waiting for a majority, because newer users might not
        // accept the request's password.
        let allowed = match client.user.is_some()
            && worker.logins.await_users().await
            && needs_majority(spec, table, &worker)
        {
            true => Err(UNCONFIRMED.into()),
            false => check(args.argv(), &client, &worker),
        };
        match allowed.and_then(|()| begin(spec, args.argv(), &mut client, &worker)) {
            Ok((partition, batch)) => {
                let logged_args = slowlog_args(args.argv());
                // The arguments may be large, and the batch has its own copy.
                drop(args);
                let begun = Instant::now();
                let is_write = spec.flags & WRITE != 0;
                match execute_within_budgets(&worker, period, partition, batch).await {
                    Some(executed) => (out, share) = executed,
                    None if is_write => Reply::new(&mut out, false).error(UNKNOWN),
                    None => Reply::new(&mut out, false).error(STOPPING),
                }
                let took = begun.elapsed();
                let class = if is_write { CommandClass::Write } else { CommandClass::Read };
                worker.statistics.record_time(spec, class, took);
                worker.slow.record(took, Some(spec), &client, || logged_args);
            }
            Err(reason) => Reply::new(&mut out, false).error(&reason),
        }
        worker.statistics.note_reply(Some(spec), &out);
    }
    // The client may have disconnected.
    let _ = reply.send(CommandReply { bytes: out, share: share.map(|share| share.lease) });
}

/// Executes a single operation within the node's buffer budgets. Returns its reply and the share
/// that covers that reply, or `None` if the node is stopping.
async fn execute_within_budgets(
    worker: &Rc<WorkerState>,
    period: Period,
    partition: PartitionId,
    batch: Batch,
) -> Option<(Vec<u8>, Option<Share>)> {
    let (mut executor, bytes) =
        (Executor::new(worker.clone(), None, period), batch.op(0).args.bytes().len());
    let size = ShareSize { preferred: bytes, required: bytes };
    let _admitted = match bytes > executor.allowance.request {
        true => worker.setup.budgets.requests.acquire(size, &worker.setup.memory).await,
        false => None,
    };
    let budget = &mut RetryBudget::default();
    let replies = executor.execute(partition, batch, ReplyLimit::Each, budget).await.ok()?;
    Some((replies.bytes, executor.share))
}

/// Waits while the command is paused. Returns false if the client has disconnected in the meantime.
async fn wait_for_pause(
    spec: &Spec,
    worker: &WorkerState,
    reply: &mut oneshot::Sender<CommandReply>,
) -> bool {
    while worker.pauses.applies_to(spec, None) {
        worker.pauses.count_paused(true);
        let has_gone = poll_fn(|context| match reply.poll_closed(context) {
            Poll::Ready(()) => Poll::Ready(true),
            Poll::Pending if worker.pauses.poll(context) => Poll::Pending,
            Poll::Pending => Poll::Ready(false),
        });
        let has_gone = has_gone.await;
        worker.pauses.count_paused(false);
        if has_gone {
            return false;
        }
    }
    true
}

/// Plans a single-key command. Returns its partition and batch, or the error text for the client.
fn begin(
    spec: &'static Spec,
    argv: Argv<'_>,
    client: &mut Client,
    worker: &WorkerState,
) -> Result<(PartitionId, Batch), CommandError> {
    if worker.clients.is_draining() {
        return Err(STOPPING.into());
    }
    check_state(spec, argv, client, worker)?;
    worker.statistics.count_call(spec);
    worker.hot_keys.sample_request(client.table, spec, argv);
    let head = match plan::plan(spec, argv, &place(client, worker)) {
        Plan::One(head) => head,
        Plan::Rejected(reason) => return Err(reason),
        _ => return Err("ERR only single-key commands are supported over HTTP".into()),
    };
    count_operation(spec, head, client, worker);
    let mut batch = Batch::new();
    batch.push(head, argv.from(1));
    Ok((head.partition, batch))
}
