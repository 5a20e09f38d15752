//! The key browser: pages of a table's keys, and pages of one key's value.
//!
//! `SCAN` ignores a user's key patterns, as in Redis. The browser therefore removes the keys that
//! the user may not read.

use super::connection::{Connection, reply_too_large};
use super::{ApiResult, Site, number};
use crate::net::http::error::HttpError;
use crate::net::http::keys::{TableKind, read_query};
use crate::net::http::response::Value;
use crate::net::http::{Caller, HttpState};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use quorate_base::ids::TableIndex;
use quorate_console::text::{KeyName, ValueText, prefix};
use quorate_store::value::ValueType;
use quorate_store::value::descriptor::Paging;
use serde_json::json;

/// The number of keys or elements that a page aims for.
const PAGE: usize = 100;

/// The number of bytes that a page aims not to exceed.
const PAGE_BYTES: usize = 512 << 10;

/// The largest `COUNT` of a `SCAN`, in pages. The count doubles while the page is not full.
const SCANNED_PAGES_MAX: usize = 50;

/// The number of pages of keys after which a search for a rare prefix returns its cursor.
const VISITED_PAGES_MAX: usize = 1_000;

/// The number of bytes in a page of a string.
const STRING_BYTES: usize = 64 << 10;

/// The number of bytes that are shown of each element of a collection.
const ELEMENT_BYTES_MAX: usize = 4 << 10;

/// A page of a value.
#[derive(Default)]
struct Page {
    columns: &'static [&'static str],
    /// The cells, row by row.
    cells: Vec<ValueText>,
    /// The size of the whole value, in elements or bytes.
    length: Option<i64>,
    /// The position of the next page, if there is one.
    cursor: Option<String>,
    /// The causal context of the siblings.
    context: Option<String>,
}

/// Handles `GET /api/keys`.
pub(super) async fn list(
    State(site): Site,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> ApiResult {
    fit_page(|size| list_page(&site, &caller, &uri, size)).await
}

/// Handles `GET /api/key`.
pub(super) async fn show(
    State(site): Site,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> ApiResult {
    fit_page(|size| show_page(&site, &caller, &uri, size)).await
}

/// Reads a page of `PAGE` keys or elements, or a smaller page if their size exceeds the limit.
async fn fit_page<F: Future<Output = ApiResult>>(read: impl Fn(usize) -> F) -> ApiResult {
    for size in [PAGE, PAGE / 10] {
        match read(size).await {
            Err(error) if error == reply_too_large() => {}
            result => return result,
        }
    }
    read(1).await
}

async fn list_page(site: &HttpState, caller: &Caller, uri: &Uri, size: usize) -> ApiResult {
    let [table, prefix, cursor] = read_query(uri, ["table", "prefix", "cursor"])?;
    let (table, pattern) = (find_table(site, table)?, pattern(&prefix.unwrap_or_default()));
    let (mut cursor, mut keys) = (Some(number("cursor", cursor)?.to_string()), Vec::new());
    let mut connection = Connection::open(site, caller.clone(), table).await?;
    let mut visited = 0;
    while let Some(from) = &cursor
        && keys.len() < size
        && visited < size * VISITED_PAGES_MAX
        && connection.received() < PAGE_BYTES
    {
        let count = visited.clamp(size, size * SCANNED_PAGES_MAX);
        visited += count;
        let count = count.to_string();
        let scan = [b"SCAN", from.as_bytes(), b"MATCH", &pattern, b"COUNT", count.as_bytes()];
        let found;
        (cursor, found) = scanned(connection.call(&scan).await?)?;
        keys.extend(found.into_iter().filter(|key| caller.acl.rights().allow_reading(key)));
    }
    keys.sort_unstable();
    keys.dedup();
    let mut described = describe(&mut connection, caller, site.catalog.kind(table), &keys).await?;
    described.retain(|key| key["type"] != "none");
    Ok(Json(json!({ "keys": described, "cursor": cursor })))
}

async fn show_page(site: &HttpState, caller: &Caller, uri: &Uri, size: usize) -> ApiResult {
    let [table, key, cursor] = read_query(uri, ["table", "key", "cursor"])?;
    let key = key.ok_or_else(|| HttpError::bad_request("missing key: use /api/key?key=K"))?;
    let table = find_table(site, table)?;
    caller.check(&[b"type", &key[..]]).map_err(HttpError::from_command_error)?;
    let (kind, key) = (site.catalog.kind(table), [key]);
    let mut connection = Connection::open(site, caller.clone(), table).await?;
    let mut shown = describe(&mut connection, caller, kind, &key).await?.pop().unwrap_or_default();
    let bytes = shown["bytes"].as_u64().unwrap_or(0);
    let mut value = ValueReader { connection, key: &key[0], bytes, size, cursor };
    let stored = shown["type"].as_str().and_then(ValueType::named);
    let stored = stored.ok_or_else(|| HttpError::new(StatusCode::NOT_FOUND, "no such key"))?;
    let length = stored.info().length_command.unwrap_or_default();
    let page = match (kind, stored, stored.info().paging) {
        (TableKind::Siblings, ..) => value.siblings().await?,
        // Merged values are small, and cannot be read in parts.
        (TableKind::Merged, ValueType::Hash, _) => {
            value.whole("HGETALL", &["field", "value"]).await?
        }
        (TableKind::Merged, ValueType::Set, _) => value.whole("SMEMBERS", &["member"]).await?,
        (TableKind::Merged, ..) => value.whole("GET", &["value"]).await?,
        (.., Paging::Bytes) => value.string().await?,
        (.., Paging::Cursor { scan, has_values: true, .. }) => {
            value.scan([scan, length], &["field", "value"]).await?
        }
        (.., Paging::Cursor { scan, .. }) => value.scan([scan, length], &["member"]).await?,
        (.., Paging::Ranks { range, has_scores: true }) => value.scored([range, length]).await?,
        (.., Paging::Ranks { range, .. }) => value.indexed([range, length]).await?,
        (.., Paging::Entries) => value.stream().await?,
        (.., Paging::Whole(command)) => value.reply_to(command).await?,
    };
    if page.context.is_some() {
        shown["type"] = "siblings".into();
    }
    shown["columns"] = json!(page.columns);
    shown["rows"] = json!(page.cells.chunks(page.columns.len()).collect::<Vec<_>>());
    shown["length"] = json!(page.length);
    shown["cursor"] = json!(page.cursor);
    shown["context"] = json!(page.context);
    Ok(Json(shown))
}

/// Returns the name, type, time to live and size of each key. A property is null if the user may
/// not query it, or if the table does not support the query.
async fn describe(
    connection: &mut Connection,
    caller: &Caller,
    kind: TableKind,
    keys: &[Vec<u8>],
) -> Result<Vec<serde_json::Value>, HttpError> {
    let queries: [(&str, &[&[u8]]); 3] =
        [("type", &[b"TYPE"]), ("ttl_ms", &[b"PTTL"]), ("bytes", &[b"MEMORY", b"USAGE"])];
    let queries = &queries[..if kind == TableKind::Strong { 3 } else { 2 }];
    let (mut described, mut commands, mut places) = (Vec::new(), Vec::new(), Vec::new());
    for (at, key) in keys.iter().enumerate() {
        described
            .push(json!({ "key": KeyName::new(key), "type": null, "ttl_ms": null, "bytes": null }));
        for (property, name) in queries {
            let command = [*name, &[key]].concat();
            // Denied commands would fill `ACL LOG`.
            if caller.may(&command) {
                commands.push(command);
                places.push((at, *property));
            }
        }
    }
    for ((at, property), reply) in places.into_iter().zip(connection.pipeline(&commands).await?) {
        described[at][property] = match reply {
            Value::Simple(name) => name.into(),
            Value::Int(number @ 0..) => number.into(),
            Value::Error(error) if property == "type" => {
                return Err(HttpError::from_command_error(error));
            }
            _ => continue,
        };
    }
    Ok(described)
}

/// The reader of one page of a key's value.
struct ValueReader<'a> {
    connection: Connection,
    key: &'a [u8],
    /// The memory usage of the value, or 0 if it is unknown.
    bytes: u64,
    /// The maximum number of elements in the page.
    size: usize,
    cursor: Option<Vec<u8>>,
}

impl ValueReader<'_> {
    async fn string(&mut self) -> Result<Page, HttpError> {
        let first = self.offset()?;
        // The extra byte shows whether the page would end within a character.
        let (from, to) = (first.to_string(), first.saturating_add(STRING_BYTES).to_string());
        let bytes = strings(self.call("GETRANGE", &[&from, &to]).await?).concat();
        let shown = prefix(&bytes, STRING_BYTES);
        Ok(Page {
            columns: &["value"],
            cells: vec![ValueText::new(shown, STRING_BYTES)],
            length: self.length("STRLEN").await?,
            cursor: (shown.len() < bytes.len()).then(|| (first + shown.len()).to_string()),
            context: None,
        })
    }

    async fn scan(
        &mut self,
        [scan, count]: [&str; 2],
        columns: &'static [&'static str],
    ) -> Result<Page, HttpError> {
        let from = number("cursor", self.cursor.take())?.to_string();
        let (length, size) = self.measure(count).await?;
        let (cursor, found) =
            scanned(self.call(scan, &[&from, "COUNT", &size.to_string()]).await?)?;
        Ok(Page { columns, cells: cells(&found), length, cursor, context: None })
    }

    async fn indexed(&mut self, commands: [&str; 2]) -> Result<Page, HttpError> {
        let (first, elements, page) = self.range(commands, &[]).await?;
        let rows = (first..).zip(elements).flat_map(|(at, one)| [at.to_string().into_bytes(), one]);
        Ok(Page { columns: &["index", "value"], cells: cells(&rows.collect::<Vec<_>>()), ..page })
    }

    async fn scored(&mut self, commands: [&str; 2]) -> Result<Page, HttpError> {
        let (_, members, page) = self.range(commands, &["WITHSCORES"]).await?;
        Ok(Page { columns: &["member", "score"], cells: cells(&members), ..page })
    }

    /// Reads a page by rank. Returns its first rank, its strings, and its length and cursor.
    async fn range(
        &mut self,
        [range, count]: [&str; 2],
        options: &[&str],
    ) -> Result<(usize, Vec<Vec<u8>>, Page), HttpError> {
        let first = self.offset()?;
        let (length, size) = self.measure(count).await?;
        let next = first + size;
        let (from, to) = (first.to_string(), (next - 1).to_string());
        let reply = self.call(range, &[&[&*from, &*to], options].concat()).await?;
        let is_full = matches!(&reply, Value::Array(elements) if elements.len() == size);
        let cursor = (is_full && length != Some(next as i64)).then(|| next.to_string());
        Ok((first, strings(reply), Page { length, cursor, ..Page::default() }))
    }

    async fn stream(&mut self) -> Result<Page, HttpError> {
        let from = String::from_utf8_lossy(self.cursor.as_deref().unwrap_or(b"-")).into_owned();
        let (length, size) = self.measure("XLEN").await?;
        let reply = self.call("XRANGE", &[&from, "+", "COUNT", &(size + 1).to_string()]).await?;
        let Value::Array(entries) = reply else { return Err(HttpError::invalid_reply()) };
        let (mut rows, mut cursor) = (Vec::new(), None);
        for (at, entry) in entries.into_iter().map(strings).enumerate() {
            let Some((id, fields)) = entry.split_first() else { continue };
            if at == size {
                cursor = Some(String::from_utf8_lossy(id).into_owned());
                break;
            }
            for pair in fields.chunks(2) {
                rows.extend(std::iter::once(id).chain(pair).cloned());
            }
        }
        let columns = &["id", "field", "value"];
        Ok(Page { columns, cells: cells(&rows), length, cursor, context: None })
    }

    /// Shows the reply to a command: a map as a table, and a text in pages.
    async fn reply_to(&mut self, command: &[&str]) -> Result<Page, HttpError> {
        let text = match self.call(command[0], &command[1..]).await? {
            Value::Bulk(text) => text,
            properties => {
                return Ok(Page {
                    columns: &["property", "value"],
                    cells: cells(&strings(properties)),
                    ..Page::default()
                });
            }
        };
        let first = self.offset()?.min(text.len());
        let shown = prefix(&text[first..], STRING_BYTES);
        Ok(Page {
            columns: &["value"],
            cells: vec![ValueText::new(shown, STRING_BYTES)],
            length: Some(text.len() as i64),
            cursor: Some(first + shown.len())
                .filter(|next| *next < text.len())
                .map(|next| next.to_string()),
            context: None,
        })
    }

    async fn siblings(&mut self) -> Result<Page, HttpError> {
        let reply = strings(self.call("V.GET", &[]).await?);
        let (context, values) = reply.split_first().ok_or_else(HttpError::invalid_reply)?;
        Ok(Page {
            columns: &["value"],
            cells: values.iter().map(|value| ValueText::new(value, STRING_BYTES)).collect(),
            length: Some(values.len() as i64),
            cursor: None,
            context: Some(String::from_utf8_lossy(context).into_owned()),
        })
    }

    async fn whole(
        &mut self,
        read: &str,
        columns: &'static [&'static str],
    ) -> Result<Page, HttpError> {
        let found = strings(self.call(read, &[]).await?);
        let length = if read == "GET" { found.concat().len() } else { found.len() / columns.len() };
        Ok(Page { columns, cells: cells(&found), length: Some(length as i64), ..Page::default() })
    }

    /// Runs a command on the key. An error reply becomes an HTTP error.
    async fn call(&mut self, name: &str, args: &[&str]) -> Result<Value, HttpError> {
        let mut command = vec![name.as_bytes(), self.key];
        command.extend(args.iter().map(|arg| arg.as_bytes()));
        match self.connection.call(&command).await? {
            Value::Error(error) => Err(HttpError::from_command_error(error)),
            value => Ok(value),
        }
    }

    /// Returns the reply to a command such as `HLEN`, or `None` if the user may not run it.
    async fn length(&mut self, name: &str) -> Result<Option<i64>, HttpError> {
        let reply = self.connection.call(&[name.as_bytes(), self.key]).await?;
        Ok(if let Value::Int(length) = reply { Some(length) } else { None })
    }

    /// Returns the collection's length, and the number of its elements that fit in a page.
    async fn measure(&mut self, count: &str) -> Result<(Option<i64>, usize), HttpError> {
        let length = self.length(count).await?;
        let each = self.bytes.checked_div(length.unwrap_or(0).unsigned_abs()).unwrap_or(0);
        Ok((length, (PAGE_BYTES / each.max(1) as usize).clamp(1, self.size)))
    }

    /// Returns the cursor as an offset. No value is longer than the limit that is applied here.
    fn offset(&mut self) -> Result<usize, HttpError> {
        Ok(number("cursor", self.cursor.take())?.min(u32::MAX.into()) as usize)
    }
}

pub(super) fn find_table(site: &HttpState, name: Option<Vec<u8>>) -> Result<TableIndex, HttpError> {
    site.catalog.find(&String::from_utf8_lossy(name.as_deref().unwrap_or(b"0")))
}

/// Returns the glob pattern for the keys that start with `prefix`.
fn pattern(prefix: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| br"*?[]\".contains(byte).then_some(b'\\').into_iter().chain([*byte]);
    prefix.iter().flat_map(escape).chain(*b"*").collect()
}

/// Splits the reply to a scan into the next cursor, if there is one, and the elements.
fn scanned(reply: Value) -> Result<(Option<String>, Vec<Vec<u8>>), HttpError> {
    if let Value::Error(error) = reply {
        return Err(HttpError::from_command_error(error));
    }
    let mut strings = strings(reply).into_iter();
    let cursor = strings.next().ok_or_else(HttpError::invalid_reply)?;
    Ok((String::from_utf8(cursor).ok().filter(|cursor| cursor != "0"), strings.collect()))
}

/// Returns the strings and numbers in a reply, in order, however they are nested.
fn strings(reply: Value) -> Vec<Vec<u8>> {
    match reply {
        Value::Bulk(bytes) => vec![bytes],
        Value::Simple(text) => vec![text.into_bytes()],
        Value::Int(number) => vec![number.to_string().into_bytes()],
        Value::Double(score) => vec![score.to_string().into_bytes()],
        Value::Array(parts) | Value::Set(parts) => parts.into_iter().flat_map(strings).collect(),
        Value::Map(pairs) => {
            // A property without a value is omitted.
            let pairs = pairs.into_iter().map(|(name, value)| [strings(name), strings(value)]);
            pairs.filter(|[_, value]| !value.is_empty()).flatten().flatten().collect()
        }
        _ => Vec::new(),
    }
}

fn cells(strings: &[Vec<u8>]) -> Vec<ValueText> {
    strings.iter().map(|bytes| ValueText::new(bytes, ELEMENT_BYTES_MAX)).collect()
}
