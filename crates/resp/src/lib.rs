//! Parsers for RESP, the wire protocol between Redis clients and servers.
//!
//! In RESP, the first byte of a value gives its type, and bulk strings and arrays are prefixed with
//! their length. A request is normally an array of *bulk strings*, called its arguments. For
//! example, `GET a` and its reply are:
//!
//! ```text
//! client:  *2\r\n $3\r\nGET\r\n $1\r\na\r\n     an array of two bulk strings
//! server:  $5\r\nhello\r\n                      one bulk string
//! ```
//!
//! TCP does not preserve message boundaries. One read may return part of a request, or many
//! *pipelined* requests that the client sent without waiting for replies. The parsers are therefore
//! incremental and do no I/O. The caller appends received bytes to its own buffer and calls the
//! parser, which returns either a complete message or `None`.
//!
//! If the request above arrives as `*2\r\n$3\r\nGE` followed by the rest, the first call returns
//! `None` and saves its position. The second call resumes there and returns `GET` and `a` as slices
//! of the buffer, without copying.
//!
//! - [`request`] is the server side. It parses requests and enforces size [`Limits`].
//! - [`value`] is the client side. It parses RESP2 and RESP3 replies, for example in the benchmark
//!   tool and the tests.
//!
//! Replies are encoded by [`quorate_commands::reply`]. The protocol is specified at
//! <https://redis.io/docs/reference/protocol-spec/>.

#![forbid(unsafe_code)]

pub mod request;
mod value;

pub use request::{Limits, ProtocolError, RequestParser};
pub use value::{ReplyElement, ReplyError, ReplyReader, Value, backup_images, encode_request};
