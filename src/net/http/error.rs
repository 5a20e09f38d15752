//! The error responses of the HTTP API.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

/// An error response: an HTTP status and a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) text: String,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> HttpError {
        HttpError { status, text: text.into() }
    }

    /// Returns a 400 Bad Request error.
    pub(super) fn bad_request(text: impl Into<String>) -> HttpError {
        HttpError::new(StatusCode::BAD_REQUEST, text)
    }

    /// Converts a RESP error. Its first word determines the HTTP status.
    pub(super) fn from_command_error(error: impl ToString) -> HttpError {
        let error = error.to_string();
        let status = match error.split(' ').next() {
            Some("WRONGTYPE" | "CONFLICT") => StatusCode::CONFLICT,
            Some("NOAUTH" | "WRONGPASS") => StatusCode::UNAUTHORIZED,
            Some("NOPERM") => StatusCode::FORBIDDEN,
            Some("OOM") => StatusCode::INSUFFICIENT_STORAGE,
            Some("CLUSTERDOWN" | "TRYAGAIN" | "LOADING") => StatusCode::SERVICE_UNAVAILABLE,
            // Too few replicas responded. This is 503 only if nothing was executed; a write that
            // was applied on some replicas is 500.
            Some("NOREPLICAS") if error.ends_with("nothing was executed") => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Some("UNKNOWN" | "NOREPLICAS") => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        };
        HttpError::new(status, error)
    }

    /// Returns the error for a reply that has the wrong type or cannot be parsed.
    pub(super) fn invalid_reply() -> HttpError {
        HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, "invalid reply from the node")
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        // Do not offer `Basic`: a browser would cache the password and send it on behalf of any
        // page.
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (self.status, challenge, Json(json!({ "error": self.text }))).into_response()
    }
}
