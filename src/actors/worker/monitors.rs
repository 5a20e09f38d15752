//! `MONITOR`: clients that receive a feed of all commands.

use crate::actors::messages::bucket::{BucketQuery, Feed};
use crate::actors::router::Router;
use quorate_base::ids::{Now, TableIndex};
use quorate_commands::acl::redacted;
use quorate_commands::argv::Argv;
use quorate_commands::client::Client;
use quorate_commands::node_query::{ClientFilter, WorkerRequest};
use std::cell::RefCell;
use std::sync::Arc;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;

/// The number of commands by which a monitor may lag before it is disconnected.
pub const MONITOR_QUEUE: usize = 16 << 10;

/// The node's monitors, which this thread feeds with its commands.
#[derive(Debug)]
pub struct Monitors {
    router: Arc<Router>,
    clock: fn() -> Now,
    /// The client id and the channel of each monitor.
    feeds: RefCell<Vec<(u64, Feed)>>,
}

impl Monitors {
    pub(super) fn new(router: Arc<Router>, clock: fn() -> Now) -> Monitors {
        Monitors { router, clock, feeds: RefCell::default() }
    }

    /// Removes a client that has disconnected.
    pub(super) fn forget(&self, gone: u64) {
        self.feeds.borrow_mut().retain(|(client, _)| *client != gone);
    }

    /// Sends all further commands to `feed`, until its receiver is dropped.
    pub fn add(&self, client: u64, feed: Feed) {
        self.feeds.borrow_mut().push((client, feed));
    }

    /// Returns whether any monitor is registered.
    #[inline]
    pub fn any(&self) -> bool {
        !self.feeds.borrow().is_empty()
    }

    /// Sends a client's command to the monitors, with secrets redacted.
    pub fn feed(&self, client: &Client, argv: Argv<'_>) {
        self.feed_from(&client.address, client.table, redacted(argv));
    }

    /// Sends a command to the monitors, and disconnects any whose queue is full. `source` is the
    /// client's address, or `lua` for a script.
    pub fn feed_from<'w>(
        &self,
        source: &str,
        table: TableIndex,
        args: impl Iterator<Item = &'w [u8]>,
    ) {
        let now = (self.clock)().wall;
        let (secs, millis) = (now.0 / 1000, now.0 % 1000);
        let begin = format!("+{secs}.{millis:03}000 [{table} {source}]");
        let mut line = begin.into_bytes();
        for arg in args {
            // An escaped byte takes four, and every monitor gets a copy of the line.
            if line.len() + 4 * arg.len() > quorate_base::meter::limits().least {
                line.extend_from_slice(b" ...");
                break;
            }
            line.extend_from_slice(b" \"");
            for &byte in arg {
                match byte {
                    b'\\' | b'"' => line.extend_from_slice(&[b'\\', byte]),
                    b'\n' => line.extend_from_slice(b"\\n"),
                    b'\r' => line.extend_from_slice(b"\\r"),
                    b'\t' => line.extend_from_slice(b"\\t"),
                    7 => line.extend_from_slice(b"\\a"),
                    8 => line.extend_from_slice(b"\\b"),
                    b' '..=b'~' => line.push(byte),
                    _ => line.extend_from_slice(format!("\\x{byte:02x}").as_bytes()),
                }
            }
            line.push(b'"');
        }
        line.extend_from_slice(b"\r\n");
        let line: Arc<[u8]> = line.into();
        // The longer the lines, the fewer may wait.
        let send = |feed: &Sender<Arc<[u8]>>| match (MONITOR_QUEUE - feed.capacity()) * line.len()
            > quorate_base::meter::grant()
        {
            true if !feed.is_closed() => Err(TrySendError::Full(line.clone())),
            _ => feed.try_send(line.clone()),
        };
        self.feeds.borrow_mut().retain(|(client, feed)| match send(feed) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            Err(TrySendError::Full(_)) => {
                log::warn!(target: "session", "closing client {client}: it is not reading its MONITOR output");
                let selection = ClientFilter { ids: Some(vec![*client]), ..ClientFilter::default() };
                for bucket in &self.router.buckets {
                    bucket.do_send(BucketQuery(WorkerRequest::Kill(Box::new(selection.clone()))));
                }
                false
            }
        });
    }
}
