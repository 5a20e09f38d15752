//! Changes to a user's permissions while that user's clients are connected.
//!
//! Version N of the user may read only the key `acl:N`, so a successful read reveals the version
//! that a node enforces.

use super::writes::Versions;
use crate::client::{Checked, Client, Request, ensure, eventually};
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_resp::Value;
use std::cell::{Cell, RefCell};
use std::time::Duration;

const LOGIN: &str = "AUTH reader secret";

/// The additional time that a change waits for the lease of an unresponsive node.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(context: &Context) -> Checked {
    let (versions, latest) = (RefCell::new(Versions::default()), Cell::new(0));
    let mut admin = Client::new(context, "acl");
    let changes = async {
        let mut is_restricted = false;
        while admin.proceed().await? {
            if !is_restricted {
                // While anyone may do anything, a node that is cut off need not enforce changes.
                let restrict = Request::new("ACL SETUSER default -shutdown");
                is_restricted =
                    admin.call(restrict.blocking(LEASE_TIMEOUT)).await?.reply().is_some();
            } else if latest.get() == 0 || admin.rng.one_in(8) {
                latest.set(latest.get() + 1);
                let call = admin.call(change(latest.get())).await?;
                versions.borrow_mut().finish(latest.get(), &call);
            }
        }
        Ok(())
    };
    // A node without a majority serves single-replica tables with the users that it last knew.
    let is_enforced = context.plan.shape.replicas > 1 || context.plan.faults.is_empty();
    let readers = Client::several(context, "reader", 3).map(async |mut client| {
        let mut logged_in = None;
        while client.proceed().await? {
            if logged_in.is_none() || logged_in != client.connected() {
                logged_in = log_in(&mut client).await?;
                continue;
            }
            let version = latest.get().saturating_sub(client.rng.below(3) as u64);
            let call = client.call(read(version)).await?;
            let is_allowed = call.reply() == Some(&Value::Nil);
            let is_revoked = is_enforced && versions.borrow().is_stale(version, call.called);
            ensure!(!(is_allowed && is_revoked), "revoked permission", "acl:{version} was read");
        }
        Ok(())
    });
    try_join(changes, try_join_all(readers)).await?;

    // The change is repeated, because an earlier one may still be in flight.
    let last = latest.get() + 1;
    for node in 1..=context.plan.shape.nodes {
        eventually("granted permission", async || {
            admin.insist(change(last)).await?;
            let mut client = Client::new(context, "reader").at(node);
            let is_allowed = log_in(&mut client).await?.is_some()
                && client.call(read(last)).await?.reply() == Some(&Value::Nil);
            Ok(is_allowed.then_some(()).ok_or(format!("node {node} denies acl:{last}")))
        })
        .await?;
    }
    Ok(())
}

fn change(version: u64) -> Request {
    let rules = format!("reset on >secret ~acl:{version} ~progress:* +get +del");
    Request::new(format!("ACL SETUSER reader {rules}")).blocking(LEASE_TIMEOUT)
}

fn read(version: u64) -> Request {
    Request::new(format!("GET acl:{version}")).allowing(&["NOPERM"])
}

/// Logs in, and returns the connection if the user exists.
async fn log_in(client: &mut Client) -> Checked<Option<u64>> {
    let call = client.call(Request::new(LOGIN).allowing(&["WRONGPASS"])).await?;
    Ok(client.connected().filter(|_| call.reply().is_some_and(|reply| !reply.is_error())))
}
