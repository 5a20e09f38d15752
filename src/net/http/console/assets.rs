//! The console's static files, which are embedded in the binary.

use axum::http::Uri;
use axum::response::{Html, IntoResponse, Response};

/// Serves the page at `/`.
pub(in crate::net::http) async fn serve(_: Uri) -> Response {
    Html("<!doctype html><title>Quorate</title><a href=\"status\">Status</a>\n").into_response()
}
