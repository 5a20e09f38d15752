//! The messages that the Console receives from other actors.

use super::bucket::SetMap;
use crate::net::http::ViewRequest;
use actix::Message;
use quorate_base::ids::NodeId;
use quorate_console::collector::LinkChange;
use quorate_console::events::NodeEvent;
use quorate_console::report::ConsoleMessage;
use quorate_console::series::LoadSample;
use quorate_console::status::NodeStatus;
use quorate_console::workload::CommandTotals;
use std::collections::BTreeMap;

address! {
    /// The address of the Console.
    ConsoleAddress:
    CommandsCounted, ConsoleReceived, LinkChanged, Occurred, Sampled, SetMap, ShowView,
}

/// A browser's request for a view.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ShowView(pub ViewRequest);

/// This node's status and load, which the Metrics actor sends once a second.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Sampled(pub NodeStatus, pub LoadSample);

/// An event for this node's history.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Occurred(pub NodeEvent);

/// A change of the link to another node.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LinkChanged(pub NodeId, pub LinkChange);

/// A message from another node's Console.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ConsoleReceived(pub NodeId, pub ConsoleMessage);

/// The counters of each command, which the Metrics actor sends once a second.
#[derive(Message)]
#[rtype(result = "()")]
pub struct CommandsCounted(pub BTreeMap<String, CommandTotals>);
