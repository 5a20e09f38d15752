//! Derives the `cluster.yaml` of a standby from that of its primary.
//!
//! The primary's text is kept with its comments, so the standby also gets every setting that the
//! operator has added. Only the fields that belong to one site are left out.

use crate::certs::CertResult;
use quorate_config::Config;

/// The top-level fields that `init` writes separately for each site.
const SITE_FIELDS: [&str; 4] = ["bind", "secret", "archive", "nodes"];

/// Checks that `init` can write a standby for this primary on these hosts.
pub(super) fn check<'a>(
    primary: &Config,
    mut hosts: impl Iterator<Item = &'a str>,
) -> CertResult<()> {
    primary.check_roles().map_err(|problem| format!("cannot add a standby: {problem}"))?;
    if primary.security.tls.as_ref().is_none_or(|tls| tls.ca.as_os_str() != "certs/ca.crt") {
        return Err("the primary must use the CA of `init`, with `tls: { dir: certs }`".into());
    }
    let is_used =
        |host: &&str| primary.nodes().iter().any(|node| node.host.eq_ignore_ascii_case(host));
    match hosts.find(is_used) {
        Some(host) => Err(format!("{host} is a host of the primary: name other hosts").into()),
        None => Ok(()),
    }
}

/// Returns the text of a configuration without the [`SITE_FIELDS`]. A field extends from the
/// comments above it to its last indented line or list entry.
pub(super) fn shared_settings(text: &str) -> String {
    let (mut kept, mut comments, mut is_kept) = (String::new(), String::new(), true);
    for line in text.lines() {
        if line.is_empty() || line.starts_with('#') {
            comments += &format!("{line}\n");
            continue;
        }
        if let Some((name, _)) = line.split_once(':').filter(|_| !line.starts_with([' ', '-'])) {
            is_kept = !SITE_FIELDS.contains(&name.trim_matches(['"', '\'', ' ']));
        }
        if is_kept {
            kept += &format!("{comments}{line}\n");
        }
        comments.clear();
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_fields_are_removed_in_any_layout() {
        let shared = "# Ours\ntables:\n- index: 1\n# Slow\n  secret: x\n\ncluster: a\n";
        let site = "# Last\nnodes:\n- id: 1\n# Gone\n  host: a\n'archive' : {\n  url: b\n}\n";
        assert_eq!(shared_settings(&format!("bind: x\n{shared}{site}")), shared);
        assert_eq!(shared_settings(&format!("{site}{shared}secret: x")), shared);
    }
}
