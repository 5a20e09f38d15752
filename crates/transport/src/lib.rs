//! TCP connections with optional TLS, shared by the nodes and the tools.
//!
//! [`tls`] loads certificates and performs handshakes. [`stream`] is the non-blocking connection
//! that a node uses, and [`dial`] opens the blocking connection that a tool uses.

#![forbid(unsafe_code)]

pub mod dial;
pub mod stream;
pub mod tls;
