//! The list of a table's search indexes, which the console reads with `FT._LIST` and `FT.INFO`.

use super::browser::find_table;
use super::connection::Connection;
use super::{ApiResult, Site};
use crate::net::http::Caller;
use crate::net::http::keys::read_query;
use crate::net::http::response::Value;
use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use quorate_console::text::KeyName;
use serde_json::json;

/// The most indexes in the list. Each costs a request to all partitions.
const INDEXES_MAX: usize = 100;

/// Handles `GET /api/indexes`. It leaves out the indexes that the user may not query.
pub(super) async fn list(
    State(site): Site,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> ApiResult {
    let [table] = read_query(&uri, ["table"])?;
    let mut connection = Connection::open(&site, caller.clone(), find_table(&site, table)?).await?;
    let (mut indexes, may_list) =
        (Vec::new(), caller.may(&[b"FT._LIST"]) && caller.may(&[&b"FT.INFO"[..], b""]));
    // An eventual table answers with an error.
    let names = if may_list && let Value::Set(names) = connection.call(&[b"FT._LIST"]).await? {
        names
    } else {
        Vec::new()
    };
    for name in names.iter().take(INDEXES_MAX) {
        let Value::Bulk(name) = name else { continue };
        let Value::Map(info) = connection.call(&[b"FT.INFO", name]).await? else { continue };
        let figure = |wanted: &str| {
            info.iter().find_map(|item| match item {
                (Value::Simple(own), Value::Int(count)) if own == wanted => Some(*count as f64),
                (Value::Simple(own), Value::Double(number)) if own == wanted => Some(*number),
                _ => None,
            })
        };
        indexes.push(json!({
            "name": KeyName::new(name),
            "documents": figure("num_docs"),
            "failures": figure("hash_indexing_failures"),
            "bytes": figure("total_index_memory_sz_mb").map(|megabytes| megabytes * f64::from(1 << 20)),
            "progress": figure("percent_indexed"),
        }));
    }
    Ok(Json(json!({ "indexes": indexes })))
}
