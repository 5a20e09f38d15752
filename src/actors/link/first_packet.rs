//! The first packet in each direction of a peer connection, before any actor owns the socket.

use super::Address;
use crate::net::frame;
use crate::net::listen::dial;
use quorate_base::ids::NodeId;
use quorate_transport::stream::Stream;
use quorate_wire::Packet;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Opens an authenticated connection to a node, and sends its first packet.
pub(super) async fn connect(address: &Address, node: NodeId, first: &Packet) -> io::Result<Stream> {
    let socket = dial(&address.host, address.port).await?;
    let credentials = address.credentials.borrow().clone();
    let mut stream = credentials.dial_node(socket, &address.host, node).await?;
    write_packet(&mut stream, first).await?;
    Ok(stream)
}

pub(super) fn invalid_data(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

pub(super) async fn write_packet(stream: &mut Stream, packet: &Packet) -> io::Result<()> {
    let mut out = Vec::new();
    frame::push(packet, &mut out).map_err(|error| io::Error::other(error.to_string()))?;
    stream.io().write_all(&out).await?;
    stream.io().flush().await
}

/// Reads the first packet of a stream, and returns it with any bytes that follow.
pub(super) async fn read_first_packet(
    stream: &mut Stream,
    bytes_max: usize,
) -> io::Result<(Packet, Vec<u8>)> {
    let mut buffer = Vec::new();
    let mut packets = Vec::new();
    loop {
        if stream.io().read_buf(&mut buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if frame::missing(&buffer) > bytes_max {
            return Err(invalid_data(
                "handshake is too long: check that `tls` and `secret` match on both nodes",
            ));
        }
        // Decode only one frame. The link's reader handles the packets after the `Hello`.
        let whole = frame::first(&mut buffer).map_err(|error| invalid_data(&error.to_string()))?;
        packets.extend(whole);
        if let Some(packet) = packets.pop() {
            return Ok((packet, buffer));
        }
    }
}
