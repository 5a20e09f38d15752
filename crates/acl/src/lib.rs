//! Access control: authenticates clients and checks their permissions.
//!
//! The rule language is that of [Redis
//! 7](https://redis.io/docs/latest/operate/oss_and_stack/management/security/acl/). A
//! [`user::User`] has passwords and [`rights::Rights`], which consist of one or more *selectors*. A
//! [`selector::Selector`] lists commands, key patterns and channel patterns. A command is allowed
//! only if a single selector allows it together with all its keys and channels.
//!
//! # Example
//!
//! ```text
//! ACL SETUSER app on >secret +@read ~app:* (+set ~cache:*)
//! ```
//!
//! This user has two selectors. `GET app:1` matches the first, and `SET cache:1 x` matches the
//! second. `SET app:1 x` is denied, because neither selector allows both that command and that key.
//!
//! # Distribution
//!
//! The cluster has one set of [`users::Users`], versioned by a *revision*. The *catalog*, the
//! cluster's metadata table, orders all changes, but querying it for every command would be too
//! slow. Each node therefore checks commands against its own copy, which it holds under a
//! [`lease`].
//!
//! ```text
//! ACL SETUSER -> catalog commits revision 8
//!             -> nodes receive, enforce and persist it
//!             -> reply, once all nodes have it,
//!                or a majority has it and older leases have expired
//! ```
//!
//! A node with a valid lease therefore enforces every acknowledged change. A node that cannot reach
//! a majority continues with its last copy, for operations that need no majority.
//!
//! The values of `CONFIG SET` are part of each revision, so they take the same path.
//!
//! # Modules
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`user`], [`password`] | One user, its rules and its password hashes. |
//! | [`guard`] | The check of a connection's request. |
//! | [`rights`], `selector` | Permission checks. |
//! | `commands`, `pattern` | Command sets and key patterns for those checks. |
//! | [`users`], [`edit`] | The cluster's users, and changes to them. |
//! | [`lease`] | Propagation of changes between nodes. |
//! | [`denials`], [`replies`] | Error messages, `ACL LOG` and the read-only subcommands. |
//! | [`throttle`] | Rate limiting of failed logins. |
//!
//! `docs/operating/security.md` states the guarantees.

#![forbid(unsafe_code)]

mod commands;
pub mod denials;
pub mod edit;
pub mod guard;
pub mod lease;
pub mod password;
mod pattern;
pub mod replies;
pub mod rights;
mod selector;
#[cfg(test)]
mod tests;
pub mod throttle;
pub mod ticket;
pub mod user;
pub mod users;

/// The reason that a rule is invalid, in Redis's wording where Redis has the same error.
pub type RuleError = &'static str;

const SYNTAX: RuleError = "Syntax error";

/// Returns whether a name or pattern is a single token in a line of rules, with no whitespace or
/// NUL.
fn is_one_word(word: &[u8]) -> bool {
    !word.iter().any(|byte| matches!(byte, 0 | b' ' | b'\t'..=b'\r'))
}

/// Splits a line at whitespace.
fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty())
}

/// Encodes bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}
