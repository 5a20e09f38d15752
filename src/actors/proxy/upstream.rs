//! A proxy's connection to a node, and the reads and writes on any of its sockets.

use crate::net::listen::dial;
use quorate_proxy::directory::NodeAddress;
use quorate_transport::stream::{Reader, Stream, Writer};
use quorate_transport::tls::TlsClient;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// Connects to a node's client port.
pub(super) async fn connect(
    (host, port): NodeAddress,
    tls: Option<TlsClient>,
) -> io::Result<(Reader, Writer)> {
    let socket = dial(&host, port).await?;
    // After a normal close, the kernel would keep sending requests that the proxy has given up.
    socket.set_zero_linger()?;
    Ok(match tls {
        Some(tls) => tls.connect(&host, socket).await?.split(),
        None => Stream::Plain(socket).split(),
    })
}

/// Reads into `scratch`, and returns the new bytes. None mean the end of the stream.
pub(super) fn poll_read<'a>(
    reader: &mut Reader,
    scratch: &'a mut [u8],
    context: &mut Context<'_>,
) -> Poll<io::Result<&'a [u8]>> {
    let mut buffer = ReadBuf::new(scratch);
    ready!(Pin::new(reader).poll_read(context, &mut buffer))?;
    let read = buffer.filled().len();
    Poll::Ready(Ok(&scratch[..read]))
}

/// The number of bytes at the front of a buffer that have been written.
#[derive(Default)]
pub(super) struct Written(usize);

impl Written {
    /// Writes the rest of `buffer`, and empties it when all is written.
    pub(super) fn poll(
        &mut self,
        writer: &Writer,
        buffer: &mut Vec<u8>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.0 < buffer.len() {
            match writer.try_write(&buffer[self.0..]) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(written) => self.0 += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    // Moving the rest only when it is the smaller part keeps the cost linear.
                    if 2 * self.0 >= buffer.len() {
                        buffer.drain(..std::mem::take(&mut self.0));
                    }
                    ready!(writer.poll_ready(context))?;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        buffer.clear();
        self.0 = 0;
        Poll::Ready(Ok(()))
    }
}
