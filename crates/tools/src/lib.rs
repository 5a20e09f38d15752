//! The command-line tools of the `quorate` binary: every role that does not run a node.
//!
//! Each role's module has `command`, which defines its options, and `run`, which returns its exit
//! code. The binary selects one with `--role`. Some tools, such as `certs` and `admin recover`,
//! work on local files. Most connect to a cluster as ordinary clients:
//!
//! ```text
//! admin ----------------------> HTTP port    (/status)
//! admin, client, bench, chat -> client port  (Redis protocol)
//! ```
//!
//! For example, `quorate --role admin backup DIR` reads the nodes from `cluster.yaml` and fetches
//! the `/status` of each. It then sends `CLUSTER BACKUP` to a node that responded, and downloads
//! each partition's snapshot into `DIR`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`admin`] | Cluster operations, such as status, membership, backup and migration |
//! | [`bench`](mod@bench) | A load generator for any server that speaks the Redis protocol |
//! | [`certs`] | A certificate authority for nodes and clients |
//! | [`chat`] | The options of the example chat service |
//! | [`client`] | A shell that prints replies as redis-cli does |
//! | [`login`] | The authentication and TLS options that the tools share |
//! | [`output`] | Printing that does not panic on a closed pipe or a full disk |

#![forbid(unsafe_code)]

pub mod admin;
pub mod bench;
pub mod certs;
pub mod chat;
pub mod client;
pub mod login;
pub mod output;
