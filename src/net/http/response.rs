//! Converts command replies to HTTP responses.

use super::budget::BodyReservation;
use super::error::HttpError;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use std::hash::{BuildHasher, RandomState};

pub(super) use quorate_resp::Value;

const MULTIPART: &str = "multipart/mixed";

/// Parses a command's reply. A RESP error becomes an HTTP error.
pub(super) fn parse(reply: &[u8]) -> Result<Value, HttpError> {
    match Value::parse(reply) {
        Ok(Some((Value::Error(error), _))) => Err(HttpError::from_command_error(error)),
        Ok(Some((value, _))) => Ok(value),
        Ok(None) | Err(_) => Err(HttpError::invalid_reply()),
    }
}

fn no_such_key() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "no such key")
}

/// Converts the reply to `GET` into a response.
pub(super) fn value(
    reply: Value,
    kind: &'static str,
    held: BodyReservation,
) -> Result<Response, HttpError> {
    match reply {
        Value::Bulk(value) => plain(value, kind, held),
        Value::Nil => Err(no_such_key()),
        _ => Err(HttpError::invalid_reply()),
    }
}

/// Returns the raw value as the body.
fn plain(value: Vec<u8>, kind: &'static str, held: BodyReservation) -> Result<Response, HttpError> {
    let head = [(header::CONTENT_TYPE, kind)];
    Ok((head, Body::from(held.charge(value)?)).into_response())
}

/// Converts the reply to `V.GET` into a response: 200 for one value, 300 with all siblings for
/// several, and 404 for none. Each of these carries the causal context in a header.
pub(super) fn siblings(
    reply: Value,
    headers: &HeaderMap,
    held: BodyReservation,
) -> Result<Response, HttpError> {
    let Value::Array(parts) = reply else { return Err(HttpError::invalid_reply()) };
    let Ok([Value::Bulk(context), Value::Array(values)]) = <[Value; 2]>::try_from(parts) else {
        return Err(HttpError::invalid_reply());
    };
    let value = |value| if let Value::Bulk(value) = value { Some(value) } else { None };
    let values: Option<Vec<Vec<u8>>> = values.into_iter().map(value).collect();
    let mut values = values.ok_or_else(HttpError::invalid_reply)?;
    let mut response = match values.len() {
        0 => no_such_key().into_response(),
        1 => plain(values.swap_remove(0), "application/octet-stream", held)?,
        _ => {
            let (kind, body) = match accepts_multipart(headers) {
                true => encode_multipart(&values),
                false => ("application/json".to_owned(), encode_json(&context, &values)),
            };
            let (kind, body) = ([(header::CONTENT_TYPE, kind)], Body::from(held.charge(body)?));
            (StatusCode::MULTIPLE_CHOICES, kind, body).into_response()
        }
    };
    let context = HeaderValue::from_bytes(&context).map_err(|_| HttpError::invalid_reply())?;
    response.headers_mut().insert(CONTEXT, context);
    Ok(response)
}

/// Returns whether the client accepts `multipart/mixed`.
fn accepts_multipart(headers: &HeaderMap) -> bool {
    let mut accepted = headers.get_all(header::ACCEPT).iter().filter_map(|one| one.to_str().ok());
    accepted.any(|one| one.to_ascii_lowercase().contains(MULTIPART))
}

/// Encodes the values as a multipart body. Returns the content type, which includes the boundary,
/// and the body.
fn encode_multipart(values: &[Vec<u8>]) -> (String, Vec<u8>) {
    // The boundary must be unpredictable, or a crafted value could terminate its own part.
    let boundary = format!("quorate-{:016x}", RandomState::new().hash_one(values.len()));
    let mut body = Vec::new();
    for value in values {
        let head = format!("--{boundary}\r\ncontent-type: application/octet-stream\r\n\r\n");
        body.extend_from_slice(head.as_bytes());
        body.extend_from_slice(value);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
    (format!("{MULTIPART}; boundary={boundary}"), body)
}

fn encode_json(context: &[u8], values: &[Vec<u8>]) -> Vec<u8> {
    let value = |value: &Vec<u8>| {
        let mut shown = json!({ "base64": STANDARD.encode(value) });
        if let Ok(text) = std::str::from_utf8(value) {
            shown["text"] = text.into();
        }
        shown
    };
    let values: Vec<_> = values.iter().map(value).collect();
    json!({ "context": String::from_utf8_lossy(context), "values": values }).to_string().into()
}

/// The header that carries a key's causal context, which identifies the versions that the client
/// has seen.
pub(super) const CONTEXT: &str = "quorate-context";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_errors_map_to_http_statuses() {
        let cases = [
            ("ERR syntax error", 400),
            ("WRONGTYPE Operation against a key", 409),
            ("CONFLICT the key has several concurrent values", 409),
            ("OOM command not allowed", 507),
            ("LOADING waiting for nodes 2", 503),
            ("CLUSTERDOWN partition 3 has no leader: the command was not executed", 503),
            ("TRYAGAIN timed out waiting for a locked key: retry, or raise limits.lock_wait", 503),
            ("NOREPLICAS only 1 of 2 required replicas responded: nothing was executed", 503),
            ("NOREPLICAS only 1 of 2 required replicas acknowledged the write", 500),
            ("UNKNOWN node 2 was lost during the write: it may have been applied", 500),
        ];
        for (error, status) in cases {
            let reply = format!("-{error}\r\n");
            let problem = parse(reply.as_bytes()).expect_err("an error");
            assert_eq!((problem.status.as_u16(), &*problem.text), (status, error));
        }
        assert_eq!(parse(b"$5\r\nab").expect_err("cut short").status.as_u16(), 500);
    }
}
