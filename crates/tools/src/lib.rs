//! The command-line tools of the `quorate` binary: every role that does not run a node.
//!
//! Each role's module has `command`, which defines its options, and `run`, which returns its exit
//! code. The binary selects one with `--role`. Some tools, such as `certs` and `admin recover`,
//! work on local files. The others are ordinary clients of a cluster, and use only client ports.
//!
//! For example, `quorate admin --url redis://host:7001 backup DIR` learns the members from that
//! node's `CLUSTER STATUS`, and asks each for its own. It then sends `CLUSTER BACKUP` to a node that
//! responded, and downloads each partition's snapshot into `DIR`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`admin`] | Cluster operations, such as status, membership, backup and migration |
//! | [`bench`](mod@bench) | A load generator for any server that speaks the Redis protocol |
//! | [`certs`] | A certificate authority for nodes and clients |
//! | [`chat`] | The options of the example chat service |
//! | [`client`] | A shell that prints replies as redis-cli does |
//! | [`init`] | The files of a new, secure cluster |
//! | [`login`], `url` | The address, authentication and TLS options that the tools share |
//! | [`output`] | Exit codes, and printing that does not panic on a closed pipe or a full disk |

#![forbid(unsafe_code)]

pub mod admin;
pub mod bench;
pub mod certs;
pub mod chat;
pub mod client;
pub mod init;
mod link;
pub mod login;
pub mod output;
mod url;
