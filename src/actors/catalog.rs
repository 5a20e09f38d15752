//! Requests to the catalog from the actors that keep a copy of one of its records.

use crate::actors::messages::execute::Failure;
use crate::actors::router::Router;
use quorate_batch::{OpResult, Replies};
use quorate_commands::catalog::{CatalogQuery, CatalogReply};
use std::time::Duration;
use tokio::time::timeout;

/// The timeout of a read.
const READ_TIMEOUT: Duration = Duration::from_secs(6);

/// A catalog request that failed.
pub(super) struct Unanswered {
    /// Whether the request may nevertheless have been executed.
    pub(super) may_have_written: bool,
}

/// Sends one request to the catalog's leader, and returns the parsed record in the reply, if any.
pub(super) fn query_catalog<T>(
    router: &Router,
    query: CatalogQuery<'_>,
    parse: fn(&[u8]) -> Option<T>,
) -> impl Future<Output = Result<Option<T>, Unanswered>> + use<T> {
    // A write waits for its outcome like any other. After a timeout it could still be executed, and
    // undo a later change.
    let is_write = matches!(query, CatalogQuery::PutUsers(..) | CatalogQuery::PutMap(..));
    let limit = if is_write { Duration::MAX } else { READ_TIMEOUT };
    let catalog = router.map().catalog;
    let outcome = router.execute(router.route(catalog), query.batch(catalog), Replies::default());
    async move {
        let replies = match timeout(limit, outcome).await {
            Ok(Ok(Ok((_, replies)))) => replies,
            Ok(Ok(Err((_, Failure::Refused(_))))) => {
                return Err(Unanswered { may_have_written: false });
            }
            _ => return Err(Unanswered { may_have_written: true }),
        };
        let OpResult::Answered(reply) = replies.result(0) else {
            return Err(Unanswered { may_have_written: false });
        };
        let answer = CatalogReply::read(reply)
            .ok_or(Unanswered { may_have_written: reply.starts_with(b"-UNKNOWN") })?;
        answer
            .content
            .map(|text| parse(&text).ok_or(Unanswered { may_have_written: true }))
            .transpose()
    }
}
