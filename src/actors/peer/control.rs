//! Serves the sockets of control connections on the node's control thread, which runs no commands.
//!
//! The Peer still produces and handles the packets, on a worker thread. The task here only moves
//! them, and adds [`Packet::Busy`] when the watchdog reports long work. So the other node keeps
//! receiving packets while the Peer's thread is stalled.

use super::stream::{StreamSink, read};
use super::{Closed, Peer};
use crate::actors::thread::Thread;
use crate::net::frame;
use actix::Addr;
use quorate_cluster::link::{BusyTimestamp, StreamId};
use quorate_transport::stream::{DetachedStream, Stream, Writer};
use quorate_wire::Packet;
use std::io;
use tokio::sync::{mpsc, oneshot, watch};

/// The number of writes that may be queued for the task. Further bytes stay in the Peer's buffer.
const QUEUED_WRITES_MAX: usize = 16;

/// A handle of the node's control thread.
#[derive(Clone, Debug)]
pub struct ControlThread {
    /// The handle that starts actors and tasks on the control thread.
    pub thread: Thread,
    /// Signalled by the watchdog while the node is busy.
    pub busy: watch::Receiver<BusyTimestamp>,
}

impl ControlThread {
    /// Moves a control connection to the control thread, and returns the sink for writing to it.
    /// `rest` has the bytes that were already read, and `opened` is signalled when the link is up.
    pub(super) fn serve(
        &self,
        stream: Stream,
        rest: Vec<u8>,
        id: StreamId,
        opened: oneshot::Receiver<()>,
        peer: Addr<Peer>,
    ) -> StreamSink {
        let (frames, queue) = mpsc::channel(QUEUED_WRITES_MAX);
        let (guard, dropped) = oneshot::channel();
        let (stream, busy) = (stream.detach(), self.busy.clone());
        self.thread.spawn(async move || {
            let (open_reader, reader_opened) = oneshot::channel();
            let served = match stream.and_then(DetachedStream::split) {
                Ok((reader, writer)) => tokio::select! {
                    biased;
                    () = read(reader, rest, id, reader_opened, peer.clone()) => Ok(()),
                    written = write(&writer, queue, opened, open_reader, busy) => written,
                    _ = dropped => Ok(()),
                },
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                peer.do_send(Closed { stream: id, reason: error.to_string() });
            }
        });
        StreamSink::Control { frames, _guard: guard }
    }
}

/// Writes the Peer's frames to a control connection until the Peer drops its sink. Once the link is
/// up, also sends a `Busy` packet for each report of the watchdog.
async fn write(
    writer: &Writer,
    mut queue: mpsc::Receiver<Vec<u8>>,
    mut opened: oneshot::Receiver<()>,
    open_reader: oneshot::Sender<()>,
    mut busy: watch::Receiver<BusyTimestamp>,
) -> io::Result<()> {
    let mut open_reader = Some(open_reader);
    loop {
        tokio::select! {
            biased;
            frames = queue.recv() => match frames {
                Some(frames) => write_all(writer, &frames).await?,
                None => return Ok(()),
            },
            up = &mut opened, if open_reader.is_some() => {
                let (Ok(()), Some(open_reader)) = (up, open_reader.take()) else { return Ok(()) };
                let _ = open_reader.send(());
                busy.mark_unchanged();
            }
            Ok(()) = busy.changed(), if open_reader.is_none() => {
                let (packet, mut bytes) = (Packet::Busy(*busy.borrow()), Vec::new());
                frame::push(&packet, &mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
                write_all(writer, &bytes).await?;
            }
        }
    }
}

async fn write_all(writer: &Writer, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        std::future::poll_fn(|task| writer.poll_ready(task)).await?;
        match writer.try_write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
