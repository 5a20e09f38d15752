//! The removal of credentials from text that may quote a URL.

/// Hides the login and the query of each URL in `text`. For example, `https://ann:pw@host/a?sig=1`
/// becomes `https://***@host/a?***`.
///
/// A password may contain any character, so a login extends to the last `@` of its line.
pub fn redact(text: &str) -> String {
    let hide_login = |line: &str| {
        let (scheme, rest) = line.split_once("://")?;
        let (login, rest) = rest.rsplit_once('@')?;
        // After a `?`, the `@` may be a part of a query instead.
        Some(format!("{scheme}://***{}{rest}", if login.contains('?') { '?' } else { '@' }))
    };
    let hide_query = |word: &str| {
        let (url, _) = word.split_once('?').filter(|(url, _)| url.contains("://"))?;
        Some(format!("{url}?***{}", &word[word.trim_end().len()..]))
    };
    let lines = text.split_inclusive('\n').map(|line| hide_login(line).unwrap_or(line.to_owned()));
    let text = String::from_iter(lines);
    let words = text.split_inclusive(char::is_whitespace);
    words.map(|word| hide_query(word).unwrap_or(word.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_and_queries_are_hidden() {
        for (text, expected) in [
            ("no 'redis://u:a@b c@h'\ns3://b\n", "no 'redis://***@h'\ns3://b\n"),
            ("no redis://h?db=1&password=pw here?", "no redis://h?*** here?"),
            ("https://u:pw@h/a?sig=1 failed", "https://***@h/a?*** failed"),
            ("https://h?sig=a@b failed", "https://***?*** failed"),
        ] {
            assert_eq!(redact(text), expected);
        }
    }
}
