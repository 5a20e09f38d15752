//! Redis protocol connections to the cluster, through any of its nodes.
//!
//! When a node fails, requests are retried on a new connection. A request in flight may already
//! have been executed, so every request must be safe to repeat: a read, an idempotent write, or a
//! transaction that first checks whether it has already committed ([`Links::transact`]).

use crate::protocol::ChatError;
use crate::settings::Settings;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ErrorKind, FromRedisValue, Pipeline, RedisError, ServerErrorKind,
};
use std::cell::{Cell, RefCell};
use std::ops::AsyncFnMut;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

/// How long a request is retried, for example while its partition has no leader.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for connecting to a node. `RESPONSE_TIMEOUT` is the timeout for a reply.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);

/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The maximum number of idle connections pooled for transactions.
const IDLE_MAX: usize = 32;

/// The table that a request uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChatTable {
    /// The durable table, for data that must not be lost.
    Durable,
    /// The table for presence and typing indicators. It is normally an eventual table, which
    /// accepts writes during failures.
    Presence,
}

/// A multiplexed connection to one table, established on first use. All calls of `Links::query` for
/// that table share it; transactions use separate connections.
type SharedLink = Rc<OnceCell<MultiplexedConnection>>;

/// A chat server's connections to the cluster, except for the pub/sub connection.
#[derive(Debug)]
pub(crate) struct Links {
    /// For each node, one client per table.
    nodes: Vec<[Client; 2]>,
    /// The round-robin counter that selects the next node.
    next: Cell<usize>,
    shared: [RefCell<SharedLink>; 2],
    idle: RefCell<Vec<MultiplexedConnection>>,
}

/// The reason that an attempt failed or has an unknown outcome.
#[derive(Debug)]
pub(crate) enum Fault {
    /// An application error, which a retry on another node would not change.
    Refused(ChatError),
    /// An error from the node or the connection. The commands may or may not have been executed.
    Link(RedisError),
}

impl From<ChatError> for Fault {
    fn from(problem: ChatError) -> Fault {
        Fault::Refused(problem)
    }
}

impl From<RedisError> for Fault {
    fn from(error: RedisError) -> Fault {
        Fault::Link(error)
    }
}

/// A transaction's decision after reading its watched keys.
pub(crate) enum Step<T> {
    /// Return this result without writing.
    Answer(T),
    /// Execute these commands atomically, then return this result. If a watched key has changed,
    /// nothing is executed and the transaction is retried.
    Commit(Pipeline, T),
}

/// Returns whether `error` is a transient rejection, which guarantees that nothing was executed.
pub(crate) fn is_transient(error: &RedisError) -> bool {
    use ServerErrorKind::{BusyLoading, ClusterDown, TryAgain};
    let kinds = [TryAgain, ClusterDown, BusyLoading];
    matches!(error.kind(), ErrorKind::Server(kind) if kinds.contains(&kind))
}

/// Returns whether `error` is caused by the commands themselves, so that a retry on another node
/// would also fail.
fn is_permanent(error: &RedisError) -> bool {
    let is_unknown = error.code() == Some("UNKNOWN") || error.to_string().contains("UNKNOWN");
    let kinds = [ErrorKind::Extension, ErrorKind::Parse, ErrorKind::UnexpectedReturnType];
    let is_answer = matches!(error.kind(), ErrorKind::Server(_)) || kinds.contains(&error.kind());
    is_answer && !is_unknown && !is_transient(error)
}

impl Links {
    /// Creates clients for the nodes and tables in the settings, without connecting.
    ///
    /// # Errors
    /// Fails if an address is invalid or there are no nodes.
    pub(crate) fn new(Settings { nodes, tables, access, .. }: &Settings) -> Result<Links, String> {
        let client = |address: &str, table| -> Result<Client, String> {
            let refused = || format!("invalid node address {address}: expected HOST:PORT");
            let (host, port) = address.rsplit_once(':').ok_or_else(refused)?;
            let port: u16 = port.parse().map_err(|_| refused())?;
            let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
            access.client(host, port, table).map_err(|error| format!("{address}: {error}"))
        };
        let clients =
            |address: &String| Ok([client(address, tables[0])?, client(address, tables[1])?]);
        let nodes = nodes.iter().map(clients).collect::<Result<Vec<_>, String>>()?;
        if nodes.is_empty() {
            return Err("no node to connect to".into());
        }
        let (next, shared, idle) = Default::default();
        Ok(Links { nodes, next, shared, idle })
    }

    /// Returns the client for the next node in round-robin order.
    pub(crate) fn node(&self, table: ChatTable) -> &Client {
        let next = self.next.get();
        self.next.set(next.wrapping_add(1));
        &self.nodes[next % self.nodes.len()][table as usize]
    }

    /// Opens a new connection to the first node that accepts it.
    ///
    /// # Errors
    /// Returns the last node's error if all nodes fail.
    pub(crate) async fn connect(
        &self,
        table: ChatTable,
    ) -> Result<MultiplexedConnection, RedisError> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CONNECT_TIMEOUT))
            .set_response_timeout(Some(RESPONSE_TIMEOUT));
        let mut error = None;
        for _ in 0..self.nodes.len() {
            let client = self.node(table);
            match client.get_multiplexed_async_connection_with_config(&config).await {
                Ok(connection) => return Ok(connection),
                Err(refused) => error = Some(refused),
            }
        }
        Err(error.unwrap_or_else(|| (ErrorKind::Io, "no node").into()))
    }

    /// Runs `commands` on the shared connection, with retries. The commands must be safe to run
    /// twice.
    ///
    /// # Errors
    /// Fails if the cluster rejects the commands permanently, or if the retries time out.
    pub(crate) async fn query<T: FromRedisValue>(
        &self,
        table: ChatTable,
        commands: &Pipeline,
    ) -> Result<T, ChatError> {
        let begun = Instant::now();
        loop {
            let link = self.shared[table as usize].borrow().clone();
            let request = async {
                let connection = link.get_or_try_init(|| self.connect(table)).await?;
                commands.query_async(&mut connection.clone()).await
            };
            let error = match request.await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if is_permanent(&error) {
                return Err(internal_error(&error));
            }
            if begun.elapsed() > RETRY_TIMEOUT {
                log::warn!(target: "chat", "the cluster is not responding: {error}");
                return Err(ChatError::busy("the cluster is unavailable: try again"));
            }
            if !is_transient(&error) {
                let mut shared = self.shared[table as usize].borrow_mut();
                // Another task may already have replaced the connection.
                if Rc::ptr_eq(&shared, &link) {
                    *shared = Rc::default();
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs an optimistic transaction. Watches the `watched` keys, calls `decide` to read and
    /// choose the writes, and commits only if no watched key has changed.
    ///
    /// `decide` is called again after a conflict, and also after a commit with an unknown outcome.
    /// It must therefore detect from the keys whether its writes have already been applied.
    ///
    /// # Errors
    /// Returns the errors of `decide`, or an error if the retries time out.
    pub(crate) async fn transact<T>(
        &self,
        watched: &[String],
        mut decide: impl AsyncFnMut(&mut MultiplexedConnection) -> Result<Step<T>, Fault>,
    ) -> Result<T, ChatError> {
        let begun = Instant::now();
        let mut pooled = self.idle.borrow_mut().pop();
        loop {
            let tried = async {
                let mut connection = match pooled.take() {
                    Some(connection) => connection,
                    None => self.connect(ChatTable::Durable).await?,
                };
                redis::cmd("WATCH").arg(watched).exec_async(&mut connection).await?;
                let step = decide(&mut connection).await;
                let done = match step {
                    Ok(Step::Commit(mut commands, answer)) => {
                        let done: Option<redis::Value> =
                            commands.atomic().query_async(&mut connection).await?;
                        done.map(|_| answer)
                    }
                    Ok(Step::Answer(answer)) => {
                        redis::cmd("UNWATCH").exec_async(&mut connection).await?;
                        Some(answer)
                    }
                    Err(fault) => {
                        if let Fault::Refused(_) = fault {
                            redis::cmd("UNWATCH").exec_async(&mut connection).await?;
                            pooled = Some(connection);
                        }
                        return Err(fault);
                    }
                };
                pooled = Some(connection);
                Ok(done)
            };
            let outcome = tried.await;
            match outcome {
                Ok(Some(answer)) => {
                    self.return_to_pool(pooled);
                    return Ok(answer);
                }
                Ok(None) if begun.elapsed() > RETRY_TIMEOUT => {
                    self.return_to_pool(pooled);
                    return Err(ChatError::busy("too many concurrent changes: try again"));
                }
                Ok(None) => {}
                Err(Fault::Refused(problem)) => {
                    self.return_to_pool(pooled);
                    return Err(problem);
                }
                Err(Fault::Link(error)) if is_permanent(&error) => {
                    return Err(internal_error(&error));
                }
                Err(Fault::Link(error)) if begun.elapsed() > RETRY_TIMEOUT => {
                    log::warn!(target: "chat", "the cluster is not responding: {error}");
                    return Err(ChatError::unknown());
                }
                Err(Fault::Link(_)) => sleep(RETRY_DELAY).await,
            }
        }
    }

    fn return_to_pool(&self, connection: Option<MultiplexedConnection>) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_MAX {
            idle.extend(connection);
        }
    }
}

/// Logs a permanent rejection by the cluster and returns a generic error for the client. The cause
/// needs an operator: for example, memory is full or the table is of the wrong kind.
fn internal_error(error: &RedisError) -> ChatError {
    log::error!(target: "chat", "the cluster rejected a command: {error}");
    let text = "the cluster rejected the request: see the chat server's log";
    ChatError::failed(text)
}
