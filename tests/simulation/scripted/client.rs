//! A client that a scenario drives. Replies are text, so that an assertion reads like a session of
//! `redis-cli`.

use super::Cluster;
use crate::client::abbreviate;
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use quorate_resp::Value;
use quorate_transport::socket::blocking::block_on;
use std::cell::Cell;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// The longest request or reply in the trace, in characters.
const TRACED_MAX: usize = 200;

pub struct Client {
    name: String,
    node: u16,
    /// `None` only while the client is dropped.
    connection: Option<Connection>,
}

impl Cluster {
    /// Connects to a node's client port.
    #[track_caller]
    pub fn connect(&self, id: u16) -> Client {
        self.try_connect(id, CLIENT_PORT).expect("a connection")
    }

    /// Connects to a node, and selects a table.
    #[track_caller]
    pub fn connect_to_table(&self, id: u16, table: u8) -> Client {
        let mut client = self.connect(id);
        assert_eq!(client.call(&format!("SELECT {table}")), "OK");
        client
    }

    pub fn try_connect(&self, id: u16, port: u16) -> io::Result<Client> {
        thread_local! {
            static CLIENTS: Cell<u32> = const { Cell::new(0) };
        }
        let connection = Some(block_on(Connection::open(id, port))?);
        CLIENTS.set(CLIENTS.get() + 1);
        Ok(Client { name: format!("client {}", CLIENTS.get()), node: id, connection })
    }

    /// Sends one command on a new connection, and returns its reply.
    #[track_caller]
    pub fn call(&self, id: u16, line: &str) -> String {
        self.connect(id).call(line)
    }
}

impl Client {
    pub fn node(&self) -> u16 {
        self.node
    }

    /// Sends a command whose arguments are separated by spaces, and returns its reply as [`show`]
    /// formats it. A broken connection or a missing reply gives text in parentheses.
    pub fn call(&mut self, line: &str) -> String {
        self.call_words(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Like [`Client::call`], for arguments that contain spaces.
    pub fn call_words(&mut self, words: &[impl AsRef<[u8]>]) -> String {
        self.queue(words);
        self.reply()
    }

    /// Sends a command, and returns its reply as a value.
    #[track_caller]
    pub fn query(&mut self, words: &[impl AsRef<[u8]>]) -> Value {
        self.queue(words);
        let reply = block_on(self.connection().reply());
        self.describe(&reply);
        reply.expect("a reply")
    }

    /// Sends all commands in one write, and returns their replies.
    pub fn pipeline(&mut self, lines: &[impl AsRef<str>]) -> Vec<String> {
        lines.iter().for_each(|line| self.queue_line(line.as_ref()));
        let replies = block_on(async {
            let mut replies = Vec::new();
            for _ in lines {
                replies.push(self.connection().reply().await);
            }
            replies
        });
        replies.iter().map(|reply| self.describe(reply)).collect()
    }

    /// Sends `MULTI`, the commands and `EXEC` in one write, and returns the reply of `EXEC`.
    pub fn exec(&mut self, lines: &[impl AsRef<str>]) -> String {
        let lines: Vec<&str> = lines.iter().map(AsRef::as_ref).collect();
        self.pipeline(&[&["MULTI"], &lines[..], &["EXEC"]].concat()).pop().unwrap()
    }

    /// Returns a field of `INFO`.
    #[track_caller]
    pub fn info(&mut self, field: &str) -> String {
        let info = crate::client::text(&self.query(&["INFO", "all"]));
        let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("INFO lacks {field}")).to_owned()
    }

    /// Waits for the next reply or push, and returns it as a value.
    #[track_caller]
    pub fn value(&mut self) -> Value {
        let reply = block_on(self.connection().reply());
        self.describe(&reply);
        reply.expect("a reply")
    }

    /// Like [`Client::pipeline`], but returns values and leaves them out of the trace.
    pub fn values(&mut self, lines: &[impl AsRef<str>]) -> Vec<Value> {
        lines.iter().for_each(|line| self.queue_line(line.as_ref()));
        block_on(async {
            let mut replies = Vec::new();
            for _ in lines {
                replies.push(self.connection().reply().await.expect("a reply"));
            }
            replies
        })
    }

    /// Sends a command without waiting for its reply. It may still be on its way when this returns.
    pub fn send(&mut self, line: &str) {
        self.send_all(&[line]);
    }

    /// Sends all commands in one write, without waiting.
    pub fn send_all(&mut self, lines: &[impl AsRef<str>]) {
        lines.iter().for_each(|line| self.queue_line(line.as_ref()));
        let _ = block_on(self.connection().write(&[]));
    }

    /// Like [`Client::send`], for arguments that contain spaces.
    pub fn send_words(&mut self, words: &[impl AsRef<[u8]>]) {
        self.queue(words);
        let _ = block_on(self.connection().write(&[]));
    }

    /// Ends the requests with a FIN. Replies can still be read.
    pub fn half_close(&mut self) {
        block_on(async { self.connection().half_close() });
    }

    /// Waits for the next reply or push.
    pub fn reply(&mut self) -> String {
        let reply = block_on(self.connection().reply());
        self.describe(&reply)
    }

    /// Returns the next reply or push, or `None` if none arrives within `limit`.
    pub fn reply_within(&mut self, limit: Duration) -> Option<String> {
        let reply = block_on(async { timeout(limit, self.connection().next()).await });
        if reply.is_err() {
            trace!(self.name, "no reply within {limit:?}");
        }
        Some(self.describe(&reply.ok()?))
    }

    fn connection(&mut self) -> &mut Connection {
        self.connection.as_mut().unwrap()
    }

    fn queue_line(&mut self, line: &str) {
        self.queue(&line.split_whitespace().collect::<Vec<_>>());
    }

    fn queue(&mut self, words: &[impl AsRef<[u8]>]) {
        let shown: Vec<String> = words.iter().map(|word| abbreviate(word.as_ref())).collect();
        trace!(self.name, "to node {}: {:.TRACED_MAX$}", self.node, shown.join(" "));
        self.connection().queue(words);
    }

    fn describe(&self, reply: &io::Result<Value>) -> String {
        let text = match reply {
            Ok(value) => show(value),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => "(no reply)".into(),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => panic!("bad RESP: {error}"),
            Err(_) => "(disconnected)".into(),
        };
        trace!(self.name, "from node {}: {text:.TRACED_MAX$}", self.node);
        text
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // turmoil sends the FIN only if the stream is dropped on its host.
        block_on(async { self.connection = None });
    }
}

/// Formats a reply on one line, for example `OK`, `7`, `nil`, `["a" "b"]` or `-ERR syntax error`.
pub fn show(value: &Value) -> String {
    match value {
        Value::Nil => "nil".into(),
        Value::Int(number) => number.to_string(),
        Value::Simple(text) => text.clone(),
        Value::Error(error) => format!("-{error}"),
        Value::Bulk(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::Array(all) | Value::Set(all) | Value::Push(all) => {
            format!("[{}]", all.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        Value::Map(pairs) => {
            let pairs = pairs.iter().map(|(key, value)| format!("{}: {}", show(key), show(value)));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}
