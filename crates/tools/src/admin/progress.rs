//! The progress of a long command, on standard error.
//!
//! A terminal gets a bar, which is erased when its phase has ended. A file or a pipe gets at most
//! one plain line per second:
//!
//! ```text
//! restoring: 412,000 of 2,000,000 keys (20%), 205,113 keys/s, 8 seconds left
//! ```
//!
//! The functions of `output` print above the bars, so other code needs no special care.

use crate::output;
use crate::output::BARS;
use indicatif::{
    HumanBytes, HumanCount, HumanDuration, MultiProgress, ProgressBar, ProgressFinish,
    ProgressState, ProgressStyle,
};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The interval at which a bar is redrawn while its position does not change.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// The quantity that a progress report counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Bytes of a file or a stream.
    Bytes,
    /// Keys of any type.
    Keys,
    /// Objects of an archive.
    Objects,
    /// Replicas of partitions.
    Replicas,
}

/// The progress of one phase of a command. Threads may share it by reference.
pub(super) struct Progress {
    bar: ProgressBar,
    unit: Unit,
    is_plain: bool,
    /// The age of the phase when the last plain line was printed, in whole seconds.
    reported: AtomicU64,
}

impl Progress {
    /// Starts a phase. `action` is a word such as "restoring". Without a `total`, no percentage or
    /// remaining time is shown.
    pub(super) fn new(action: &str, unit: Unit, total: Option<u64>) -> Progress {
        let template = match total {
            Some(_) => "{prefix} [{wide_bar}] {figures}{msg}",
            None => "{prefix}: {figures}{msg}",
        };
        let figures = move |state: &ProgressState, out: &mut dyn Write| {
            let _ = out.write_str(&unit.describe(state.pos(), state.len(), state.per_sec()));
        };
        let style = ProgressStyle::with_template(template)
            .unwrap_or_else(|_| ProgressStyle::default_bar())
            .progress_chars("=> ")
            .with_key("figures", figures);
        let bar = ProgressBar::hidden().with_style(style).with_prefix(action.to_owned());
        if let Some(total) = total {
            bar.set_length(total);
        }
        let bars = BARS.get_or_init(MultiProgress::new);
        let (bar, is_plain) =
            (bars.add(bar.with_finish(ProgressFinish::AndClear)), bars.is_hidden());
        if !is_plain {
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        Progress { bar, unit, is_plain, reported: AtomicU64::new(0) }
    }

    /// Starts at `position` instead of 0, without counting the earlier work in the rate.
    pub(super) fn resumed_at(self, position: u64) -> Progress {
        self.bar.set_position(position);
        self.bar.tick();
        self.bar.reset_eta();
        self
    }

    /// Adds `amount` to the position. It reads the clock, so call it per batch, not per byte.
    pub(super) fn advance(&self, amount: u64) {
        self.bar.inc(amount);
        self.report();
    }

    /// Sets the position.
    pub(super) fn set_position(&self, position: u64) {
        self.bar.set_position(position);
        self.report();
    }

    /// Sets a text that follows the figures, such as "3 differences".
    pub(super) fn set_detail(&self, detail: &str) {
        self.bar.set_message(format!(", {detail}"));
    }

    /// Prints a plain line, unless one has been printed in this second.
    fn report(&self) {
        if !self.is_plain {
            return;
        }
        let (bar, age) = (&self.bar, self.bar.elapsed().as_secs());
        if self.reported.fetch_max(age, Ordering::Relaxed) < age {
            let figures = self.unit.describe(bar.position(), bar.length(), bar.per_sec());
            output::eprint_line(&format!("{}: {figures}{}", bar.prefix(), bar.message()));
        }
    }
}

/// Returns a function that shows a position and a total. The phase ends when it is dropped.
pub fn reporter(action: &str, unit: Unit) -> impl FnMut(u64, u64) {
    let progress = Progress::new(action, unit, Some(0));
    move |position, total| {
        progress.bar.set_length(total);
        progress.set_position(position);
    }
}

/// Formats a size, such as "3.00 MiB".
pub(super) fn human_bytes(bytes: u64) -> String {
    HumanBytes(bytes).to_string()
}

impl Unit {
    /// Formats a position, the rate per second and, if there is a total, the remaining time.
    fn describe(self, position: u64, total: Option<u64>, rate: f64) -> String {
        let (number, name): (fn(u64) -> String, _) = match self {
            Unit::Bytes => (|bytes| HumanBytes(bytes).to_string(), ""),
            Unit::Keys => (|keys| HumanCount(keys).to_string(), " keys"),
            Unit::Objects => (|objects| HumanCount(objects).to_string(), " objects"),
            Unit::Replicas => (|count| HumanCount(count).to_string(), " replicas"),
        };
        let (done, speed) = (number(position), number(rate.round() as u64));
        // A total may be an estimate, which the position can exceed.
        let Some(total) = total.map(|total| total.max(position)).filter(|total| *total > 0) else {
            return format!("{done}{name}, {speed}{name}/s");
        };
        let percent = u128::from(position) * 100 / u128::from(total);
        let text = format!("{done} of {}{name} ({percent}%), {speed}{name}/s", number(total));
        match Duration::try_from_secs_f64((total - position) as f64 / rate) {
            Ok(left) if left.as_secs() < u32::MAX.into() => {
                format!("{text}, {} left", HumanDuration(left))
            }
            _ => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_include_the_rate_and_the_remaining_time() {
        assert_eq!(
            Unit::Keys.describe(2_000, Some(10_000), 1_000.0),
            "2,000 of 10,000 keys (20%), 1,000 keys/s, 8 seconds left"
        );
        assert_eq!(Unit::Bytes.describe(3 << 20, None, 1024.0), "3.00 MiB, 1.00 KiB/s");
    }

    #[test]
    fn stalled_or_underestimated_work_has_sensible_figures() {
        assert_eq!(Unit::Keys.describe(1, Some(4), 0.0), "1 of 4 keys (25%), 0 keys/s");
        assert_eq!(Unit::Keys.describe(0, Some(0), f64::NAN), "0 keys, 0 keys/s");
        assert!(Unit::Keys.describe(9, Some(4), 1.0).starts_with("9 of 9 keys (100%)"));
    }
}
