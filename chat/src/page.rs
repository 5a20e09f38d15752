//! The web client: a single HTML file that loads no external resources.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};
use std::sync::LazyLock;

/// The HTML of the web client.
pub(crate) const PAGE: &str = include_str!("page.html");

static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |tag: &str| {
        let (begin, end) = (format!("<{tag}>"), format!("</{tag}>"));
        let text = PAGE.split_once(&begin).and_then(|(_, rest)| rest.split_once(&end));
        let text = text.map_or("", |(text, _)| text);
        format!("'sha256-{}'", BASE64_STANDARD.encode(Sha256::digest(text)))
    };
    let (style, script) = (hash("style"), hash("script"));
    format!(
        "default-src 'none'; style-src {style}; script-src {script}; connect-src 'self' ws: wss:; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
});

/// Returns the page's Content Security Policy, which allows its inline script and style, and
/// connections to chat servers.
pub(crate) fn policy() -> &'static str {
    &POLICY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_loads_no_external_resources() {
        for word in ["http://", "https://", "src=", "@import", "innerHTML", "document.write"] {
            assert!(!PAGE.contains(word), "the page has {word}");
        }
        assert_eq!(policy().matches("'sha256-").count(), 2);
        assert!(!policy().contains(&BASE64_STANDARD.encode(Sha256::digest(""))));
    }
}
