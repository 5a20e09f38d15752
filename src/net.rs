//! A node's listeners, its HTTP API, and the framing of the peer protocol.

pub mod buffers;
pub mod connection;
pub mod credentials;
pub mod frame;
pub mod gate;
pub mod http;
pub mod listen;
pub mod unix;
