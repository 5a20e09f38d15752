//! The *notices* of scripts: their effects outside the keys, such as a published message. A script
//! may run several times, so its Session performs them once, after the commit.

use super::audit::NOT_RECORDED;
use crate::actors::requester::Requester;
use quorate_acl::denials::Denial;
use quorate_commands::audit::AuditedAction;
use quorate_console::audit::AuditOutcome;
use quorate_pubsub::TopicKind;
use quorate_scripting::call::{Notice, Notices};
use std::collections::BTreeSet;
use std::io;

/// The number of notices that are processed before yielding to other clients.
const NOTICES_PER_TURN: usize = 512;

/// Processes the side effects that finished scripts report: publishes their messages, writes
/// their log lines and audit records, feeds the monitors, and records ACL denials and changed
/// keys. All are processed, even if the client has disconnected.
///
/// # Errors
/// Fails if an audit record is not committed in time. The connection then closes without the
/// replies, whose outcome is unknown to the client.
pub(super) async fn process_notices(requester: Requester<'_>, notices: &[u8]) -> io::Result<()> {
    let Requester { worker, client, .. } = requester;
    let mut audited = BTreeSet::new();
    for (count, notice) in (1_usize..).zip(Notices(notices)) {
        let (kind, channel, message) = match notice {
            Notice::Publish(channel, message) => (TopicKind::Channel, channel, message),
            Notice::PublishToShard(channel, message) => (TopicKind::Shard, channel, message),
            Notice::Denied(reason, object) => {
                worker.logins.deny(Denial::new(reason, object), "lua", client);
                continue;
            }
            Notice::Audited(name, target) => {
                let action = AuditedAction::new(String::from_utf8_lossy(name).into(), target);
                audited.insert((action, AuditOutcome::Ok));
                continue;
            }
            Notice::Changed(key) => {
                worker.tracking().confirm_write(client.id, key);
                continue;
            }
            Notice::Command(table, args) => {
                worker.monitors.feed_from("lua", table, args.iter());
                // Let the monitors of this thread empty their queues.
                if count.is_multiple_of(NOTICES_PER_TURN) {
                    tokio::task::yield_now().await;
                }
                continue;
            }
            Notice::Log(level, line) => {
                use log::Level::{Debug, Info, Trace, Warn};
                let level = [Trace, Debug, Info, Warn][usize::from(level.min(3))];
                log::log!(target: "script", level, "{}", line.escape_ascii());
                continue;
            }
        };
        // Both waits fail only if the Session was killed, which its next step detects too.
        let _ = Box::pin(requester.catch_up()).await;
        worker.pubsub.publish(kind, channel, message);
        if worker.pubsub.is_backlogged() {
            let _ = requester.wait_for_window().await;
        }
        if count.is_multiple_of(NOTICES_PER_TURN) {
            tokio::task::yield_now().await;
        }
    }
    if audited.is_empty() {
        return Ok(());
    }
    let users = worker.logins.users();
    let records =
        worker.audit.record(&users, (client.user_name(), &client.audit_address()), audited);
    match Box::pin(requester.await_records(records)).await {
        true => Ok(()),
        false => Err(io::Error::other(NOT_RECORDED)),
    }
}
