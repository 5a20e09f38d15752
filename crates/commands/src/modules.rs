//! The modules that Quorate reports to have.
//!
//! Quorate loads no module. But client libraries look for Redis's modules before they use JSON, Bloom filters or
//! search, so `MODULE LIST`, `HELLO` and `INFO` name the module of each such built-in feature.

use super::reply::Reply;
use quorate_store::value::ValueType;

/// The version of Redis whose modules the commands follow, which is 8.8.0.
pub(crate) const VERSION: i64 = 80_800;

/// Returns the names of the modules.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ValueType::ALL.iter().filter_map(|kind| Some(kind.module()?.module)).chain(["search"])
}

/// Writes the reply to `MODULE LIST`.
pub(crate) fn put_modules(reply: &mut Reply<'_>) {
    reply.array(names().count());
    for name in names() {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(name.as_bytes());
        reply.bulk(b"ver");
        reply.int(VERSION);
        reply.bulk(b"path");
        reply.bulk(b"");
        reply.bulk(b"args");
        reply.array(0);
    }
}
