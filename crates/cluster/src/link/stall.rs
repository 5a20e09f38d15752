//! Detection of a connection between two nodes' worker threads that delivers nothing.
//!
//! The worker thread at each end sends a keepalive once per ping interval, so silence means that
//! the connection has stalled or that the other worker is busy or hung. Silence is counted in this
//! end's own timer ticks. A pause of this thread therefore counts as one interval at most.

use super::detector::SILENCE_MS;
use quorate_base::rules::{Rule, enabled};

/// The number of consecutive silent intervals after which a connection is stalled. One can be
/// silent by chance, because the two ends' timers are not synchronised.
const STALLED_INTERVALS: u64 = 2;

/// The state of the incoming direction of a data connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputState {
    /// Packets arrive, or the connection is still being established.
    Working,
    /// Nothing has arrived for two intervals. The peer must be suspected unless that changes.
    Stalled,
    /// Nothing has arrived for this many ms. The link must be closed.
    Lost(u64),
}

/// A count of the intervals in which a data connection has delivered nothing.
#[derive(Debug)]
pub struct StallDetector {
    interval_ms: u64,
    /// The monotonic time of the last counted tick, in ms.
    ticked_ms: u64,
    /// The silent intervals since the last input, and the number of consecutive ones at their end.
    silent_intervals: u64,
    consecutive: u64,
    /// Whether the current interval does not count as silent.
    is_excused: bool,
    has_delivered: bool,
}

impl StallDetector {
    /// Creates a detector that expects one tick per `interval_ms`, starting at `mono_ms`.
    pub fn new(interval_ms: u64, mono_ms: u64) -> StallDetector {
        StallDetector {
            interval_ms,
            ticked_ms: mono_ms,
            silent_intervals: 0,
            consecutive: 0,
            is_excused: false,
            has_delivered: false,
        }
    }

    /// Records that bytes have arrived.
    #[inline]
    pub fn on_input(&mut self) {
        (self.silent_intervals, self.is_excused, self.has_delivered) = (0, true, true);
    }

    /// Records the peer's report that it is running a long command, which explains its silence
    /// during the current interval.
    pub fn on_busy(&mut self) {
        self.is_excused = true;
    }

    /// Ends an interval. Ticks that a timer makes up after a pause are ignored.
    pub fn tick(&mut self, mono_ms: u64) {
        if mono_ms >= self.ticked_ms + self.interval_ms / 2 {
            self.ticked_ms = mono_ms;
            let is_silent = !std::mem::take(&mut self.is_excused);
            self.silent_intervals += u64::from(is_silent);
            self.consecutive = if is_silent { self.consecutive + 1 } else { 0 };
        }
    }

    /// Returns the state of the connection.
    #[inline]
    pub fn state(&self) -> InputState {
        let is_lost = (self.silent_intervals + 1) * self.interval_ms >= SILENCE_MS;
        match self.silent_intervals {
            ..STALLED_INTERVALS => InputState::Working,
            _ if is_lost && enabled(Rule::StalledConnectionsAreClosed) => {
                InputState::Lost(SILENCE_MS)
            }
            _ if self.has_delivered && self.consecutive >= STALLED_INTERVALS => InputState::Stalled,
            _ => InputState::Working,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `count` intervals of 150 ms, calling `event` in each, and returns the final state.
    fn run(detector: &mut StallDetector, count: u64, event: fn(&mut StallDetector)) -> InputState {
        for _ in 0..count {
            event(detector);
            detector.tick(detector.ticked_ms + 150);
        }
        detector.state()
    }

    #[test]
    fn silent_connection_stalls_recovers_and_is_lost() {
        let detector = &mut StallDetector::new(150, 0);
        assert_eq!(run(detector, 100, StallDetector::on_input), InputState::Working);
        assert_eq!(run(detector, 1, |_| {}), InputState::Working);
        assert_eq!(run(detector, 1, |_| {}), InputState::Stalled);
        assert_eq!(run(detector, 1, StallDetector::on_input), InputState::Working);
        assert_eq!(run(detector, 17, |_| {}), InputState::Stalled);
        assert_eq!(run(detector, 1, |_| {}), InputState::Lost(SILENCE_MS));
    }

    #[test]
    fn silence_of_a_busy_peer_does_not_count() {
        let detector = &mut StallDetector::new(150, 0);
        detector.on_input();
        for _ in 0..5 {
            assert_eq!(run(detector, 1_000, StallDetector::on_busy), InputState::Working);
            assert_eq!(run(detector, 1, |_| {}), InputState::Working, "one report is late");
        }
        run(detector, 1, StallDetector::on_busy);
        assert_eq!(run(detector, 2, |_| {}), InputState::Stalled);
    }

    #[test]
    fn own_pause_counts_as_one_interval() {
        let detector = &mut StallDetector::new(150, 0);
        run(detector, 1, StallDetector::on_input);
        (0..400).for_each(|_| detector.tick(60_000));
        assert_eq!(detector.state(), InputState::Working);
    }

    #[test]
    fn connection_that_is_never_established_is_lost() {
        let detector = &mut StallDetector::new(150, 0);
        assert_eq!(run(detector, 17, |_| {}), InputState::Working);
        assert_eq!(run(detector, 1, |_| {}), InputState::Lost(SILENCE_MS));
    }
}
