//! `admin audit`: lists the audit log of a running cluster, or of its archive.

use super::archive::OptionalArchive;
use super::status::align;
use super::{Cluster, call, set_field, show, unexpected_reply};
use crate::output::Failure;
use quorate_base::ids::{Millis, TableSet};
use quorate_console::audit::{AuditOutcome, AuditRecord, parse_records};
use quorate_logging::time;
use quorate_resp::Value;

/// The arguments of `admin audit`.
#[derive(Debug, clap::Args)]
pub(super) struct AuditOptions {
    /// Most actions to list; refusals are counted separately
    #[arg(long, default_value_t = 50)]
    count: usize,
    /// List only this user's records
    #[arg(long, value_name = "USER")]
    by: Option<String>,
    /// List only actions whose name starts with this, such as flush, acl or auth
    #[arg(long, value_name = "NAME")]
    action: Option<String>,
    #[command(flatten)]
    archive: OptionalArchive,
}

/// Lists the records of the archive, or else of the cluster that `find` returns.
pub(super) fn run(
    find: impl FnOnce() -> Result<Cluster, Failure>,
    options: &AuditOptions,
) -> Result<(), Failure> {
    let lines = match options.archive.location() {
        Some(location) => {
            let choice = &options.archive.choice;
            location.open()?.rebuild(choice, |_| TableSet::default())?.contents.audit
        }
        None => fetch(&find()?)?,
    };
    let (mut records, mut counts) = (parse_records(&lines), [0, 0]);
    let action = options.action.as_deref().unwrap_or_default().to_lowercase();
    records.retain(|record| {
        let is_wanted = record.action.starts_with(&action)
            && options.by.as_ref().is_none_or(|user| *user == record.user);
        let count = &mut counts[usize::from(record.outcome == AuditOutcome::Refused)];
        *count += usize::from(is_wanted);
        is_wanted && *count <= options.count
    });
    records.reverse();
    set_field("records", &records);
    let header = "TIME >NODE USER CLIENT OUTCOME ACTION";
    match records.is_empty() {
        true => show("no records"),
        false => show(&align(header, records.iter().map(row))),
    }
}

/// Returns all stored records, one per line.
fn fetch(cluster: &Cluster) -> Result<Vec<u8>, Failure> {
    let everything = i64::MAX.to_string();
    match call(&mut cluster.any_link()?, &["CLUSTER", "AUDIT", &everything])? {
        Value::Array(records) => {
            // The reply is newest first, and records of one millisecond must keep their order.
            let lines = records.into_iter().rev().filter_map(|record| match record {
                Value::Bulk(line) => Some(line),
                _ => None,
            });
            Ok(Vec::from_iter(lines).join(&b'\n'))
        }
        other => Err(unexpected_reply(&other)),
    }
}

fn row(record: &AuditRecord) -> Vec<String> {
    let AuditRecord { time_ms, node, user, client, action, target, outcome, count, .. } = record;
    let times = if *count > 1 { format!(" ({count} times)") } else { String::new() };
    vec![
        time::format(Millis(*time_ms)),
        node.to_string(),
        user.clone(),
        client.clone(),
        format!("{}{times}", outcome.name()),
        format!("{action} {target}"),
    ]
}
