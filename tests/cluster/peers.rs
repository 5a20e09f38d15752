//! Helpers that impersonate a peer.

use crate::harness::{TIMEOUT, read_retrying};
use quorate::net::frame;
use quorate_base::ids::NodeId;
use quorate_cluster::barrier::Hello;
use quorate_wire::Packet;
use std::io::Write;
use std::net::{TcpListener, TcpStream};

fn framed(packet: &Packet) -> Vec<u8> {
    let mut out = Vec::new();
    frame::push(packet, &mut out).expect("a packet");
    out
}

/// Reads the first packet from `stream`. Returns `None` if the stream ends before that.
fn try_first(stream: &mut TcpStream) -> Option<Packet> {
    let mut buffer = Vec::new();
    loop {
        if let Some(packet) = frame::first(&mut buffer).expect("a packet") {
            return Some(packet);
        }
        let mut piece = [0; 1024];
        let read = read_retrying(stream, &mut piece).expect("the rest of the frame");
        if read == 0 {
            return None;
        }
        buffer.extend_from_slice(&piece[..read]);
    }
}

/// Accepts a connection on `listener`, which impersonates a peer. Returns the dialling node's
/// `Hello` and the stream.
fn accept_hello(listener: &TcpListener) -> (Hello, TcpStream) {
    loop {
        let (mut stream, _) = listener.accept().expect("the node dials");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        match try_first(&mut stream) {
            Some(Packet::Hello(hello)) => return (hello, stream),
            // A data connection of an earlier link, whose dial may have been cancelled.
            Some(Packet::Attach(_)) | None => {}
            Some(other) => panic!("expected a hello, got {other:?}"),
        }
    }
}

/// Responds to the dials of node 1 as a new node 2, until node 1 has proposed a cluster id. Returns
/// the first `Hello` with that id, and its stream.
pub fn accept_proposal(listener: &TcpListener) -> (Hello, TcpStream) {
    loop {
        let (hello, mut stream) = accept_hello(listener);
        if hello.cluster_id.id().is_some() {
            return (hello, stream);
        }
        // This dial may have timed out.
        let _ = stream.write_all(&framed(&Packet::Hello(Hello { node: NodeId(2), ..hello })));
    }
}
