//! A RESP connection from the clients' host to a node. It checks nothing and never retries.

use crate::client::text;
use crate::plan::host;
use quorate_resp::{ReplyReader, Value, encode_request};
use quorate_transport::socket::TcpStream;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit of [`Connection::reply`]. It exceeds every timeout of a node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);

pub struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
    reader: ReplyReader,
    /// The queued requests. They are written while the connection waits for a reply.
    output: Vec<u8>,
}

impl Connection {
    pub async fn open(node: u16, port: u16) -> io::Result<Connection> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((host(node), port))).await??;
        Ok(Connection { stream, input: Vec::new(), reader: ReplyReader::new(), output: Vec::new() })
    }

    /// Queues a command.
    pub fn queue(&mut self, words: &[impl AsRef<[u8]>]) {
        encode_request(words, &mut self.output);
    }

    /// Writes the queued commands, and then `bytes`.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.output.extend(bytes);
        poll_fn(|context| self.poll_flush(context)).await
    }

    /// Ends the requests with a FIN. Replies can still be read.
    pub fn half_close(&self) {
        quorate_transport::socket::shut_down(&self.stream);
    }

    /// Sends a command whose arguments are separated by spaces, and returns its reply.
    pub async fn call(&mut self, line: &str) -> io::Result<Value> {
        self.queue(&line.split_whitespace().collect::<Vec<_>>());
        self.reply().await
    }

    /// Returns the next reply or push, or an error if none arrives in [`REPLY_TIMEOUT`].
    pub async fn reply(&mut self) -> io::Result<Value> {
        timeout(REPLY_TIMEOUT, self.next()).await?
    }

    /// Returns the next reply, and appends the pushes before it to `pushes`.
    pub async fn receive(&mut self, pushes: &mut Vec<Value>) -> io::Result<Value> {
        loop {
            let value = self.next().await?;
            match &value {
                // RESP3 confirms a subscription with a push.
                Value::Push(parts) if !text(&parts[0]).ends_with("subscribe") => pushes.push(value),
                _ => return Ok(value),
            }
        }
    }

    /// Returns the next reply or push. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> io::Result<Value> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, format!("{error:?}"));
        loop {
            if let Some(length) = self.reader.next(&self.input).map_err(invalid)? {
                let (value, _) = Value::parse(&self.input[..length]).map_err(invalid)?.unwrap();
                self.input.drain(..length);
                return Ok(value);
            }
            poll_fn(|context| self.poll_fill(context)).await?;
        }
    }

    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // After a failed write, the node's last replies can still be read.
        let _ = self.poll_flush(context);
        let mut bytes = [0; 8 << 10];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        self.input.extend_from_slice(buffer.filled());
        Poll::Ready(match buffer.filled() {
            [] => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        })
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))?;
            self.output.drain(..written);
        }
        Poll::Ready(Ok(()))
    }
}
