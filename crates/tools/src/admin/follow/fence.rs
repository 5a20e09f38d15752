//! Fences the writes of a snapshot load, which are too many to guard with a checkpoint each.
//!
//! A write of an abandoned load could restore a key that the stream has deleted since. Two rules
//! prevent that:
//!
//! 1. Each connection of a load names itself, and then checks the checkpoint before it writes.
//! 2. A follower that has replaced the checkpoint, or finished its load, closes those connections.
//!
//! A node that the follower cannot reach at that moment keeps its connections.

use super::checkpoint::Checkpoint;
use crate::admin::retry::Request;
use crate::admin::{Cluster, Node, call};
use crate::client::link::Link;
use crate::output;
use quorate_resp::Value;
use std::time::Duration;

const NAME_PREFIX: &str = "follow-load-";

const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a view of the cluster that admits new connections only while `checkpoint` is current.
pub(super) fn guarded(cluster: &Cluster, shard: usize, checkpoint: &Checkpoint) -> Cluster {
    let (name, value) = (format!("{NAME_PREFIX}{shard}"), checkpoint.to_string());
    let request = |args: &[&str]| -> Request { args.iter().map(|arg| (*arg).into()).collect() };
    let greeting = vec![
        request(&["CLIENT", "SETNAME", &name]),
        request(&["CLUSTER", "CHECKPOINT", &shard.to_string(), &value, &value]),
    ];
    let guard = |node: &Node| Node { greeting: greeting.clone(), ..node.clone() };
    Cluster { name: cluster.name.clone(), nodes: cluster.nodes.iter().map(guard).collect() }
}

/// Closes the connections that have loaded a snapshot of `shard`, or of any shard.
pub(super) fn close_loads(cluster: &Cluster, shard: Option<usize>) {
    let label = match shard {
        Some(shard) => format!(" name={NAME_PREFIX}{shard} "),
        None => format!(" name={NAME_PREFIX}"),
    };
    for node in &cluster.nodes {
        if let Err(reason) = close_named(node, &label) {
            let id = node.id;
            output::eprint_line(&format!("cannot check node {id} for abandoned loads: {reason}"));
        }
    }
}

fn close_named(node: &Node, label: &str) -> Result<(), String> {
    let link = Link::new(node.host.clone(), node.client, node.dialler.clone());
    let mut link = link.with_timeout(NODE_TIMEOUT);
    link.connect().map_err(|error| error.to_string())?;
    let mut request = |args: &[&str]| match call(&mut link, args)? {
        Value::Error(error) => Err(error),
        Value::Bulk(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        _ => Ok(String::new()),
    };
    for client in request(&["CLIENT", "LIST"])?.lines().filter(|line| line.contains(label)) {
        let id = client.split(' ').find_map(|field| field.strip_prefix("id="));
        request(&["CLIENT", "KILL", "ID", id.unwrap_or_default()])?;
    }
    Ok(())
}
