//! Runs the handlers of the commands that need no data.

use super::argv::Argv;
use super::command::client::{Client, SessionAction};
use super::command::node_query::NodeQuery;
use super::command::{AclCommand, NodeCall, NodeFn, Run, SessionCall, SessionFn, Spec};
use super::connection::{HelloOptions, hello};
use super::reply::Reply;
use super::spec::TABLE;
use super::stats::NodeStats;

/// Runs a session handler, which writes its reply. Returns the session's next action.
pub fn run(
    handler: SessionFn,
    client: &mut Client,
    stats: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> SessionAction {
    let mut action = SessionAction::Continue;
    let call = SessionCall { client, stats, argv, commands: &TABLE, action: &mut action };
    if let Err(error) = handler(call, reply) {
        reply.error(&error);
    }
    action
}

/// Runs a node handler. Returns its query, or `None` if the reply is already written.
pub fn query(
    handler: NodeFn,
    client: &Client,
    stats: &NodeStats,
    argv: Argv<'_>,
    reply: &mut Reply<'_>,
) -> Option<NodeQuery> {
    handler(NodeCall { client, stats, argv }, reply).map_err(|error| reply.error(&error)).ok()?
}

/// Applies a command's effect on the connection state, such as that of `SELECT` or `HELLO`, and
/// discards the reply. A transaction uses this dry run to plan its later commands.
pub fn dry_run(spec: &Spec, client: &mut Client, stats: &NodeStats, argv: Argv<'_>) {
    if let Some(handler) = spec.session() {
        run(handler, client, stats, argv, &mut Reply::new(&mut Vec::new(), false));
    } else if let Run::Acl(AclCommand::Hello) = spec.run
        && let Ok(options) = HelloOptions::read(argv)
    {
        hello(client, options, &mut Reply::new(&mut Vec::new(), false));
    }
}
