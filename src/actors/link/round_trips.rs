//! Measures the round trip to another node, from the pings that the link sends anyway.

use super::PeerLink;
use crate::actors::messages::link::ObserveRoundTrips;
use crate::metrics::Histogram;
use actix::{Context, Handler, MessageResult};
use std::collections::VecDeque;
use tokio::time::Instant;

/// The maximum number of unanswered pings that are timed. The oldest is dropped first.
const UNANSWERED_MAX: usize = 64;

/// The unanswered pings, and the round trips so far.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// The number and send time of each ping, oldest first.
    unanswered: VecDeque<(u64, Instant)>,
    durations: Histogram,
}

impl RoundTrips {
    pub(super) fn on_ping_sent(&mut self, number: u64) {
        if self.unanswered.len() == UNANSWERED_MAX {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back((number, Instant::now()));
    }

    pub(super) fn on_pong(&mut self, number: u64) {
        // Search from the end, because a lost link may have used the same number.
        let Some(at) = self.unanswered.iter().rposition(|(sent, _)| *sent == number) else {
            return;
        };
        self.durations.record(self.unanswered[at].1.elapsed(), 1);
        self.unanswered.drain(..=at);
    }
}

impl Handler<ObserveRoundTrips> for PeerLink {
    type Result = MessageResult<ObserveRoundTrips>;

    fn handle(&mut self, _: ObserveRoundTrips, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.round_trips.durations.clone())
    }
}
