//! TCP connections with optional TLS, shared by the nodes and the tools.
//!
//! Clients, peers and HTTP can each use plaintext or TLS. This crate hides the difference, so that
//! the code above it reads and writes bytes in the same way for both. TLS sessions are never
//! resumed, so every handshake checks the certificates again.
//!
//! ```text
//!  node: socket ──▶ tls handshake (optional) ──▶ Stream ── split ──▶ Reader, Writer
//!  tool: Dialler ──▶ connect ──▶ tls handshake (optional) ──▶ AUTH (optional) ──▶ Channel
//! ```
//!
//! [`socket`] has the socket types. [`tls`] loads certificates and performs handshakes. [`stream`]
//! is the non-blocking connection that a node uses, and [`dial`] opens the blocking connection that
//! a tool uses.
//!
//! # Example
//!
//! An operator runs a tool with `--tls` and `--user`:
//!
//! 1. The tool calls [`dial::Dialler::log_in`], which connects and starts the handshake.
//! 2. The node completes the handshake in [`tls::TlsServer::accept`], and splits the stream.
//! 3. The tool sends `AUTH`. The node reads it from the reader and replies through the writer.
//! 4. `log_in` returns the channel, or an error with the node's message.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | Identity | A certificate chain and its private key |
//! | Authorities | The root certificates that one side trusts |
//! | Channel binding | A secret of one TLS session, which ties an authentication to that session |

#![forbid(unsafe_code)]

pub mod dial;
pub mod socket;
pub mod stream;
pub mod tls;
