//! Handwritten tests of whole clusters in simulated time. [`crate::scripted`] describes how to write one.

mod failover;
