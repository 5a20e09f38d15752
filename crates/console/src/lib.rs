//! The data behind the web console: each node's report, and the views of the whole cluster.
//!
//! Every node keeps its own recent history in a [`recorder::Recorder`]: its status, one load sample
//! per second, and its events. The browser polls a single node. That node's
//! [`collector::Collector`] requests a report from every node, and keeps a copy of their histories.
//!
//! ```text
//!  browser ─▶ node 1: Collector ─ ReportRequest ─▶ node 2: Recorder
//!                        │      ◀─ NodeReport ───
//!                        ▼
//!              overview, series, partitions, events
//! ```
//!
//! A request names the history that the collector already has, so a report contains only newer
//! samples and events. Nodes exchange reports only when a view is requested.
//!
//! The nodes' clocks may differ, so a report gives the *age* of each sample and event. For example,
//! a sample with an age of 300 ms in a report that arrives at 12:00:05.000 is charted at
//! 12:00:04.700, whatever the sender's clock shows. All `now` parameters are readings of one local
//! clock that never steps, in milliseconds since the Unix epoch.

#![forbid(unsafe_code)]

pub mod audit;
mod charts;
pub mod collector;
pub mod events;
pub mod health;
mod journal;
pub mod layout;
pub mod recorder;
pub mod report;
pub mod series;
pub mod status;
pub mod status_page;
pub mod text;
pub mod views;
pub mod workload;

#[cfg(test)]
mod tests;
