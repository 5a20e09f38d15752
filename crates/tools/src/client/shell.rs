//! The client's session state and command execution.

use super::print::{Style, print};
use crate::link::{Link, LinkError};
use crate::login::Endpoint;
use crate::output;
use quorate_resp::Value;
use quorate_transport::dial::Dialler;
use std::io::{self, Write};

/// The outcome of an input line, which determines whether the client continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The client can read the next line.
    More,
    /// The connection was lost or could not be established. Piped input then stops, while an
    /// interactive session reconnects on the next command.
    Lost,
    /// The user entered `quit` or `exit`.
    Quit,
}

/// The reply mode set by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replies {
    All,
    AllButNext,
    None,
}

/// A client session with a server.
#[derive(Debug)]
pub(super) struct Shell {
    endpoint: Endpoint,
    dialler: Dialler,
    link: Link,
    style: Style,
    resp3: bool,
    table: u32,
    /// The table that was selected before `MULTI`. It is restored if the transaction does not run,
    /// which undoes a queued `SELECT`. `None` outside a transaction.
    queuing: Option<u32>,
    replies: Replies,
    failed: bool,
}

impl Shell {
    /// Creates a session that starts in `table`.
    pub(super) fn new(
        endpoint: Endpoint,
        dialler: Dialler,
        table: u32,
        resp3: bool,
        style: Style,
    ) -> Shell {
        let (host, port) = endpoint.addresses[0].clone();
        let link = Link::new(host, port, dialler.clone());
        let (queuing, replies) = (None, Replies::All);
        Shell { endpoint, dialler, link, style, resp3, table, queuing, replies, failed: false }
    }

    /// Returns whether any command returned an error or could not be completed. If so, the client
    /// exits with status 1.
    pub(super) fn failed(&self) -> bool {
        self.failed
    }

    /// Records a client-side error, such as an unparsable line.
    pub(super) fn fail(&mut self) {
        self.failed = true;
    }

    /// Clears the failure flag. Errors in an interactive session do not affect the exit code.
    pub(super) fn clear_failure(&mut self) {
        self.failed = false;
    }

    /// Returns the prompt: the server's address, the table unless it is 0, and `(TX)` in a
    /// transaction. Without a connection, it is `not connected> `.
    pub(super) fn prompt(&mut self) -> String {
        if !self.link.is_alive() {
            return "not connected> ".into();
        }
        let mut prompt = self.link.address();
        if self.table != 0 {
            prompt += &format!("[{}]", self.table);
        }
        if self.queuing.is_some() {
            prompt += "(TX)";
        }
        prompt + "> "
    }

    /// Connects if necessary, and prints the error if that fails. Returns whether the session is
    /// connected.
    pub(super) fn connect(&mut self) -> io::Result<bool> {
        if self.link.is_alive() {
            return Ok(true);
        }
        self.replies = Replies::All;
        if let Some(before) = self.queuing.take() {
            self.table = before;
        }
        match self.handshake() {
            Ok(()) => Ok(true),
            Err(error) => self.lost(&error).map(|_| false),
        }
    }

    /// Connects, then selects the protocol version and the table. Unlike redis-cli, this
    /// disconnects if the server refuses either: `-n 16 FLUSHDB` must not flush table 0.
    fn handshake(&mut self) -> Result<(), LinkError> {
        self.link = self.endpoint.choose(&self.dialler)?;
        self.link.connect()?;
        let hello = ["HELLO".into(), "3".into()];
        let select = ["SELECT".into(), self.table.to_string()];
        let first = [(self.resp3, hello), (self.table != 0, select)];
        for (_, args) in first.iter().filter(|(wanted, _)| *wanted) {
            let request: Vec<Vec<u8>> = args.iter().map(|arg| arg.clone().into()).collect();
            self.link.send(&request)?;
            if let Value::Error(text) = self.link.receive()? {
                let error = io::Error::other(format!("{} failed: {text}", args.join(" ")));
                self.link.disconnect();
                return Err(LinkError::Connect(self.link.address(), error));
            }
        }
        Ok(())
    }

    /// Runs one command and prints its reply, reconnecting first if necessary. For `MONITOR` and
    /// the subscribe commands, keeps printing messages until an error or a disconnect.
    pub(super) fn command(&mut self, args: &[Vec<u8>]) -> io::Result<Next> {
        if !self.connect()? {
            return Ok(Next::Lost);
        }
        let replied = self.expects_reply(args);
        if let Err(error) = self.link.send(args) {
            return self.lost(&error);
        }
        if !replied {
            return Ok(Next::More);
        }
        loop {
            let reply = match self.link.receive() {
                Ok(reply) => reply,
                Err(error) => return self.lost(&error),
            };
            let mut out = io::stdout().lock();
            out.write_all(&print(&reply, args, self.style))?;
            out.flush()?;
            if matches!(reply, Value::Push(_)) && !is_streaming(args) {
                continue;
            }
            self.failed |= reply.is_error();
            self.update_state(args, &reply);
            if reply.is_error() || !is_streaming(args) {
                return Ok(Next::More);
            }
        }
    }

    fn lost(&mut self, error: &LinkError) -> io::Result<Next> {
        self.failed = true;
        io::stdout().flush()?;
        output::eprint_line(&error.to_string());
        Ok(Next::Lost)
    }

    /// Returns whether the server will reply to this command, and tracks the `CLIENT REPLY` mode.
    fn expects_reply(&mut self, args: &[Vec<u8>]) -> bool {
        let is = |at: usize, name: &str| {
            args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))
        };
        if args.len() == 3 && is(0, "client") && is(1, "reply") {
            if is(2, "on") {
                self.replies = Replies::All;
                return true;
            }
            let (off, skip) = (is(2, "off"), is(2, "skip"));
            if off || skip && self.replies != Replies::None {
                self.replies = if off { Replies::None } else { Replies::AllButNext };
            }
            if off || skip {
                return false;
            }
        }
        match self.replies {
            Replies::All => true,
            Replies::None => false,
            Replies::AllButNext => {
                self.replies = Replies::All;
                false
            }
        }
    }

    /// Updates the session state shown in the prompt after a command such as `SELECT` or `MULTI`.
    fn update_state(&mut self, args: &[Vec<u8>], reply: &Value) {
        let name = args[0].to_ascii_lowercase();
        let done = !reply.is_error();
        match (&name[..], args.len()) {
            (b"select", 2) if done => {
                let chosen = std::str::from_utf8(&args[1]).unwrap_or_default();
                self.table = chosen.parse().unwrap_or(self.table);
            }
            (b"multi", 1) if done => self.queuing = Some(self.table),
            (b"exec", 1) => {
                let before = self.queuing.take();
                if !done || *reply == Value::Nil {
                    self.table = before.unwrap_or(self.table);
                }
            }
            (b"discard", 1) if done => self.table = self.queuing.take().unwrap_or(self.table),
            (b"reset", 1) if done => {
                self.queuing = None;
                self.table = 0;
                self.resp3 = false;
            }
            _ => {}
        }
    }
}

/// Returns whether a command streams replies until it is interrupted.
fn is_streaming(args: &[Vec<u8>]) -> bool {
    let name = args[0].to_ascii_lowercase();
    matches!(&name[..], b"monitor" | b"subscribe" | b"psubscribe" | b"ssubscribe")
}
