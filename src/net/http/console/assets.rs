//! The console's static files, which are embedded in the binary.
//!
//! The files in `assets/` are served as they are written, without a build step. `main.js` describes
//! how they fit together. They contain no user data, so they need no login.

use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};

macro_rules! embed {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("assets/", $name)))),*] };
}

/// Each file's path below `assets/`, and its contents.
const FILES: &[(&str, &str)] = embed![
    "api.js",
    "chart.js",
    "console.css",
    "dom.js",
    "format.js",
    "icon.svg",
    "index.html",
    "login.js",
    "main.js",
    "series.js",
    "vendor/LICENSE-uPlot",
    "vendor/uPlot.esm.js",
    "vendor/uPlot.min.css",
    "views/audit.js",
    "views/data.js",
    "views/events.js",
    "views/overview.js",
    "views/partitions.js",
    "views/prompt.js",
    "views/workload.js",
    "widgets.js",
];

/// Serves the page at `/`, and the other files below `/assets/`.
pub(in crate::net::http) async fn serve(uri: Uri) -> Response {
    let path = uri.path();
    let wanted = if path == "/" { Some("index.html") } else { path.strip_prefix("/assets/") };
    match FILES.iter().find(|(name, _)| Some(*name) == wanted) {
        Some((name, text)) => ([(header::CONTENT_TYPE, content_type(name))], *text).into_response(),
        None => crate::net::http::not_found(uri).await,
    }
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_module_is_embedded() {
        for (name, text) in FILES.iter().filter(|(name, _)| !name.starts_with("vendor/")) {
            let directory = name.rfind('/').map_or("", |slash| &name[..=slash]);
            for import in text.split(" from \".").skip(1) {
                let (path, _) = import.split_once('"').expect("a closing quote");
                let path = match path.strip_prefix("./") {
                    Some(in_parent) => in_parent.to_owned(),
                    None => format!("{directory}{}", &path[1..]),
                };
                assert!(FILES.iter().any(|(name, _)| *name == path), "{name} imports {path}");
            }
        }
    }

    #[test]
    fn no_script_parses_markup() {
        for (name, text) in FILES {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("]
            {
                assert!(!text.contains(sink), "{name} uses {sink}");
            }
        }
    }

    #[test]
    fn chart_library_has_the_declared_version() {
        let manifest: serde_json::Value =
            serde_json::from_str(include_str!("assets/vendor/package.json")).expect("JSON");
        let version = manifest["dependencies"]["uplot"].as_str().expect("a version");
        assert!(
            include_str!("assets/vendor/uPlot.esm.js").contains(&format!("uPlot (v{version})"))
        );
    }
}
