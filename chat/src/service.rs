//! The request handling of a chat server, shared by WebSocket and HTTP clients.

use crate::accounts::{Passwords, Session};
use crate::cluster::{ChatTable, Links};
use crate::delivery::{RoomPosition, SocketId};
use crate::hub::Hub;
use crate::protocol::{Call, ChatError, ChatResponse, ClientPosition};
use crate::settings::Settings;
use crate::writer::Writers;
use crate::{keys, names};
use axum::extract::ws::Utf8Bytes;
use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use std::cell::RefCell;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

/// The maximum size of a message's text, in bytes. `ID_MAX` limits its client-chosen ID.
pub(crate) const TEXT_MAX: usize = 16 << 10;
const ID_MAX: usize = 64;

/// The number of password logins and registrations allowed per second from one address, except
/// loopback. The burst limit is the square of this.
const LOGINS_PER_SECOND: NonZeroU32 = NonZeroU32::MIN.saturating_add(4);

/// The maximum number of chat servers registered at once.
const SERVERS_MAX: u32 = 64;

/// The interval at which a server renews its registration. The registration expires after
/// `SERVER_SECONDS` seconds.
const REGISTRATION_INTERVAL: Duration = Duration::from_secs(5);
const SERVER_SECONDS: u64 = 15;

/// The state of a chat server.
pub(crate) struct ChatServer {
    links: Rc<Links>,
    hub: Rc<Hub>,
    writers: Writers,
    passwords: Passwords,
    rates: DefaultKeyedRateLimiter<Rc<str>>,
    logins: DefaultKeyedRateLimiter<IpAddr>,
    session_seconds: u64,
    /// The addresses of the running chat servers, including this one. Clients request them for
    /// failover.
    servers: RefCell<Vec<String>>,
}

impl ChatServer {
    /// Creates the server and spawns its background tasks. The allowed page origins are published
    /// on `origins`.
    pub(crate) fn start(
        settings: &Settings,
        address: String,
        origins: watch::Sender<Arc<Vec<String>>>,
    ) -> Result<Rc<ChatServer>, String> {
        let links = Rc::new(Links::new(settings)?);
        let (writers, hub) = (Writers::start(&links), Hub::start(&links));
        let burst = settings.calls.saturating_add(settings.calls.get());
        let site = Rc::new(ChatServer {
            links,
            hub,
            writers,
            passwords: Passwords::new(),
            rates: RateLimiter::keyed(Quota::per_second(settings.calls).allow_burst(burst)),
            logins: RateLimiter::keyed(
                Quota::per_second(LOGINS_PER_SECOND)
                    .allow_burst(LOGINS_PER_SECOND.saturating_mul(LOGINS_PER_SECOND)),
            ),
            session_seconds: settings.session.as_secs().max(1),
            servers: RefCell::default(),
        });
        actix_rt::spawn(site.clone().run_registration(address, origins));
        Ok(site)
    }

    /// Periodically renews this server's registration, discovers the other servers, and prunes the
    /// rate limiters.
    async fn run_registration(
        self: Rc<ChatServer>,
        address: String,
        origins: watch::Sender<Arc<Vec<String>>>,
    ) {
        loop {
            self.rates.retain_recent();
            self.logins.retain_recent();
            // A failure is harmless, because the next iteration retries.
            let is_known = self.register_server(&address, &origins).await.unwrap_or_default();
            // Until registered, retry sooner: two servers that start together compete for the same
            // slot.
            sleep(if is_known { REGISTRATION_INTERVAL } else { REGISTRATION_INTERVAL / 10 }).await;
        }
    }

    /// Registers this server and refreshes the lists of servers and origins. Returns whether it was
    /// already registered.
    async fn register_server(
        &self,
        address: &str,
        origins: &watch::Sender<Arc<Vec<String>>>,
    ) -> Result<bool, ChatError> {
        let mut reads = redis::pipe();
        reads.cmd("SADD").arg(keys::ORIGINS).arg(address).ignore();
        reads.cmd("SMEMBERS").arg(keys::ORIGINS);
        reads.cmd("MGET").arg((0..SERVERS_MAX).map(keys::server).collect::<Vec<_>>());
        let found: (Vec<String>, Vec<Option<String>>) =
            self.links.query(ChatTable::Durable, &reads).await?;
        let (known, servers) = found;
        origins.send_replace(Arc::new(known));
        let own = servers.iter().position(|known| known.as_deref() == Some(address));
        let mut writes = redis::pipe();
        match own.map(|own| own as u32) {
            Some(own) => {
                writes.cmd("SET").arg(keys::server(own)).arg(address).arg("EX").arg(SERVER_SECONDS);
            }
            None => {
                let free = servers.iter().position(Option::is_none).unwrap_or_default() as u32;
                writes.cmd("SET").arg(keys::server(free)).arg(address);
                writes.arg("EX").arg(SERVER_SECONDS).arg("NX");
            }
        }
        writes.ignore();
        let mut servers: Vec<String> = servers.into_iter().flatten().collect();
        servers.push(address.to_owned());
        servers.sort_unstable();
        servers.dedup();
        self.servers.replace(servers);
        self.links.query::<()>(ChatTable::Durable, &writes).await?;
        Ok(own.is_some())
    }

    /// Looks up the session for `token`.
    pub(crate) async fn session(&self, token: &str) -> Result<Session, ChatError> {
        self.links.session(token).await
    }

    /// Registers an authenticated client with the hub.
    pub(crate) fn connect(
        &self,
        socket: SocketId,
        session: &Session,
        output: mpsc::Sender<Utf8Bytes>,
    ) -> Result<(), ChatError> {
        self.hub.connect(socket, session, output)
    }

    /// Removes a client from the hub.
    pub(crate) fn disconnect(&self, socket: SocketId) {
        self.hub.disconnect(socket);
    }

    /// Handles a request that starts or resumes a session ([`Call::is_login`]). If `is_websocket`
    /// is set, the connection is a WebSocket, and the user's connection limit is checked first.
    pub(crate) async fn authenticate(
        &self,
        call: Call,
        from: IpAddr,
        is_websocket: bool,
    ) -> Result<(ChatResponse, Session), ChatError> {
        let is_by_password = !matches!(call, Call::Resume { .. });
        // Loopback is exempt, because clients behind a local proxy that does not forward their
        // addresses would share one limit.
        if is_by_password && !from.is_loopback() && self.logins.check_key(&from).is_err() {
            return Err(ChatError::rate_limited("too many attempts from your address".into()));
        }
        let check = |name: &str| if is_websocket { self.hub.check_sockets(name) } else { Ok(()) };
        let (passwords, seconds) = (&self.passwords, self.session_seconds);
        let (name, token) = match call {
            Call::Register { name, password } => {
                let name = names::fold("user", &name)?;
                check(&name)?;
                match self.links.register(passwords, &name, &password, seconds).await {
                    // This may be the account's creator retrying after a lost response, so try the
                    // password.
                    Err(taken) if taken.error == "already_exists" => {
                        let known = self.links.log_in(passwords, (&name, from), &password, seconds);
                        known.await.map_err(|_| taken)?
                    }
                    made => made?,
                }
            }
            Call::LogIn { name, password } => {
                let name = names::fold("user", &name)?;
                check(&name)?;
                self.links.log_in(passwords, (&name, from), &password, seconds).await?
            }
            Call::Resume { token } => {
                let session = self.session(&token).await?;
                check(&session.user)?;
                return Ok((ChatResponse::User { name: session.user.to_string() }, session));
            }
            _ => return Err(ChatError::unauthorized("log in first")),
        };
        let session = Session::new(&name, &token, Duration::from_secs(seconds));
        Ok((ChatResponse::Session { name, token }, session))
    }

    /// Executes a request for an authenticated user. One client's messages are stored in the order
    /// in which these futures are first polled.
    pub(crate) async fn call(
        &self,
        session: &Session,
        (socket, from): (Option<SocketId>, IpAddr),
        call: Call,
    ) -> Result<ChatResponse, ChatError> {
        if session.expires <= Instant::now() {
            return Err(ChatError::unauthorized("the session has ended: log in again"));
        }
        let user = &session.user;
        if self.rates.check_key(user).is_err() {
            return Err(ChatError::rate_limited(
                "too many calls per second: the request was not executed".into(),
            ));
        }
        let links = &self.links;
        match call {
            Call::Register { .. } | Call::LogIn { .. } | Call::Resume { .. } => {
                self.authenticate(call, from, false).await.map(|(answer, _)| answer)
            }
            Call::LogOut => links.log_out(session).await,
            Call::CloseAccount { password } => {
                links.close_account(&self.passwords, (user, from), &password).await
            }
            Call::Users { pattern, cursor } => {
                links.users(&normalise_pattern(&pattern)?, cursor).await
            }
            Call::Rooms { pattern } => links.rooms(&normalise_pattern(&pattern)?).await,
            Call::MyRooms => links.rooms_of(user).await,
            Call::Create { room } => links.create(user, names::room(&room)?).await,
            Call::Join { room } => links.join(user, names::room(&room)?).await,
            Call::Leave { room } => links.leave(user, names::room(&room)?).await,
            Call::Direct { user: partner } => {
                let partner = names::fold("user", &partner)?;
                if partner == **user {
                    return Err(ChatError::invalid(
                        "you cannot start a conversation with yourself".into(),
                    ));
                }
                links.direct(user, partner).await
            }
            Call::Members { room } => links.members(user, &names::room(&room)?).await,
            Call::History { room, before, after, limit } => {
                links.history(user, &names::room(&room)?, (before, after), limit).await
            }
            Call::Send { room, id, text } => {
                check_text(&text)?;
                if id.is_empty() || id.len() > ID_MAX {
                    return Err(ChatError::invalid(format!(
                        "a message id must have 1 to {ID_MAX} bytes"
                    )));
                }
                let room = names::room(&room)?;
                let stored = self.writers.send(room.clone(), user.clone(), id, text).await?;
                if let Some(partner) = names::partner(&room, user)
                    && !links.is_member(partner, &room).await.map_err(|_| ChatError::unknown())?
                {
                    // The other user has left the conversation. Add them back so that they receive
                    // the message, unless their account was deleted.
                    match links.direct(user, partner.to_owned()).await {
                        Err(problem) if problem.status >= 500 => return Err(ChatError::unknown()),
                        _ => {}
                    }
                }
                Ok(stored)
            }
            Call::Edit { room, number, text } => {
                check_text(&text)?;
                links.change(user, &names::room(&room)?, number, Some(text)).await
            }
            Call::Delete { room, number } => {
                links.change(user, &names::room(&room)?, number, None).await
            }
            Call::Read { room, number } => {
                links.mark_read(user, &names::room(&room)?, number).await
            }
            Call::Typing { room } => links.typing(user, &names::room(&room)?).await,
            Call::Watch { rooms } => {
                let only_sockets = || ChatError::invalid("watch requires a WebSocket".into());
                let socket = socket.ok_or_else(only_sockets)?;
                for ClientPosition { room, after, changes } in rooms {
                    let at = RoomPosition { log: after, changes };
                    self.hub.watch(socket, user, &names::room(&room)?, at)?;
                }
                Ok(ChatResponse::Done {})
            }
            Call::Servers => Ok(ChatResponse::Servers { servers: self.servers.borrow().clone() }),
        }
    }
}

/// Checks the length of a search pattern and converts it to lower case, as names are stored.
fn normalise_pattern(pattern: &str) -> Result<String, ChatError> {
    match pattern.len() <= names::NAME_BYTES_MAX {
        true => Ok(pattern.to_lowercase()),
        false => Err(ChatError::invalid("the pattern is too long".into())),
    }
}

fn check_text(text: &str) -> Result<(), ChatError> {
    match text.len() {
        0 => Err(ChatError::invalid("the message is empty".into())),
        1..=TEXT_MAX => Ok(()),
        _ => Err(ChatError::invalid(format!("the message is longer than {TEXT_MAX} bytes"))),
    }
}
