//! Errors, by the party that must act.
//!
//! | Type | Example | Response |
//! | --- | --- | --- |
//! | [`Error`] | A port is in use. | The process usually exits. The operator fixes the cause. |
//! | [`Damaged`] | A snapshot ends within a key. | The caller names the file or the partition, and uses none of the data. The operator restores it. |
//! | [`Declined`] | Removing a node would lose a quorum. | Nothing has changed. The operator corrects the request or the setting. |
//! | [`OverLimit`] | A client subscribes to too many patterns. | Nothing has changed. The client sends a smaller request. |
//! | [`InvalidMessage`] | A packet names an unknown partition. | The caller drops the message, and the node continues. |
//!
//! A failed command's error is a `CommandError` of the commands crate, and becomes the reply.

use crate::ids::NodeId;
use std::path::PathBuf;
use std::{fmt, io};

/// Declares an error that consists of a description. It converts to a `String` for the command
/// line, but not to the other errors, so `?` cannot turn a peer's bad message into a reason to
/// stop.
macro_rules! described_error {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name(pub String);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::error::Error for $name {}

        impl std::ops::Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> $name {
                $name(text.into())
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> $name {
                $name(text)
            }
        }

        impl From<$name> for String {
            fn from(error: $name) -> String {
                error.0
            }
        }
    };
}

described_error! {
    /// Stored data that cannot be decoded, or that contradicts itself.
    Damaged
}

described_error! {
    /// An operator's request or setting that is invalid or unsafe. The text names the remedy.
    Declined
}

described_error! {
    /// A client's request that exceeds a limit. The text is its RESP error.
    OverLimit
}

described_error! {
    /// A message that breaks the peer protocol.
    InvalidMessage
}

/// An error that requires action by the operator.
#[derive(Debug)]
pub enum Error {
    /// `cluster.yaml` is invalid. The message names the file, line and field.
    Config(String),
    /// The command-line arguments are invalid.
    Arguments(String),
    /// The node cannot listen on a port.
    ListenError(ListenError),
    /// Any other I/O error. The string describes the operation that failed.
    Io(String, io::Error),
    /// The disk is full. The node can continue once space has been freed.
    DiskFull(DiskFull),
    /// A file is corrupt. No data is served from it.
    Corrupt(Corrupt),
    /// The data directory belongs to another node, is in use, or is not a data directory. The
    /// message gives the path and the reason.
    Directory(String),
}

/// A failure to listen on a port.
#[derive(Debug)]
pub struct ListenError {
    /// The node that tried to listen.
    pub node: NodeId,
    /// The service that uses the port: `client`, `peer` or `http`.
    pub service: &'static str,
    /// The bind address.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The error from the operating system.
    pub cause: io::Error,
}

/// A write that failed because the disk is full.
#[derive(Debug)]
pub struct DiskFull {
    /// The file that could not be extended.
    pub file: PathBuf,
    /// The number of additional bytes that the file needed.
    pub needed: u64,
    /// The error from the operating system.
    pub cause: io::Error,
}

/// A file that was damaged after it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corrupt {
    /// The damaged file.
    pub file: PathBuf,
    /// The file offset of the first byte that cannot be trusted. It is 0 if the whole file is
    /// missing or unusable.
    pub offset: u64,
    /// A description of the damage.
    pub problem: String,
}

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns the process exit code: 2 for an invalid configuration, argument or data directory,
    /// and 1 for a network or disk failure.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Config(_) | Error::Arguments(_) | Error::Directory(_) => 2,
            Error::ListenError(_) | Error::Io(..) | Error::DiskFull(_) | Error::Corrupt(_) => 1,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Config(problem) | Error::Arguments(problem) | Error::Directory(problem) => {
                f.write_str(problem)
            }
            Error::ListenError(listen) => listen.fmt(f),
            Error::Io(tried, cause) if cause.kind() == io::ErrorKind::PermissionDenied => {
                write!(f, "{tried}: {cause}; check its owner and mode (chown, chmod)")
            }
            Error::Io(tried, cause) => write!(f, "{tried}: {cause}"),
            Error::DiskFull(DiskFull { file, needed, cause }) => {
                write!(
                    f,
                    "not enough disk space to extend {} by {needed} bytes: {cause}",
                    file.display()
                )
            }
            Error::Corrupt(Corrupt { file, offset: 0, problem }) => {
                write!(f, "cannot use {}: {problem}", file.display())
            }
            Error::Corrupt(Corrupt { file, offset, problem }) => {
                write!(f, "{} is damaged at byte {offset}: {problem}", file.display())
            }
        }
    }
}

impl fmt::Display for ListenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ListenError { node, service, host, port, cause } = self;
        match cause.kind() {
            io::ErrorKind::AddrInUse => {
                write!(f, "port {port} is already in use (node {node}, {service})")
            }
            _ => write!(f, "cannot listen on {host}:{port} (node {node}, {service}): {cause}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::ListenError(ListenError { cause, .. })
            | Error::Io(_, cause)
            | Error::DiskFull(DiskFull { cause, .. }) => Some(cause),
            Error::Config(_) | Error::Arguments(_) | Error::Corrupt(_) | Error::Directory(_) => {
                None
            }
        }
    }
}
