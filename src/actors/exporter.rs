//! The Exporter: a thread that converts the partitions' backups into an RDB file, for one `SYNC`.
//!
//! A large value takes seconds to convert, which would stall a worker thread's clients.

use actix::{Actor, Addr, Handler, Message, SyncArbiter, SyncContext};
use quorate_base::error::Damaged;
use quorate_commands::dump::RdbTarget;
use quorate_commands::dump::export::{Export, ExportSource, ExportStep};

/// The share of `limits.backup` that one value or eventual partition may take in its images. Its
/// decoded and converted forms need the rest.
const HELD_SHARE: usize = 4;

/// The actor around an [`Export`].
pub(super) struct Exporter {
    export: Export,
    held_bytes_max: usize,
}

/// A request for the next step. Its fields are the arguments of [`Export::step`].
#[derive(Message)]
#[rtype(result = "Result<ExportStep, Damaged>")]
pub(super) struct Advance {
    pub(super) chunk: Vec<u8>,
    pub(super) mono: u64,
}

impl Exporter {
    /// Starts the thread, which ends when the address is dropped. `memory` is `limits.backup`.
    pub(super) fn spawn(source: ExportSource, memory: usize) -> Addr<Exporter> {
        SyncArbiter::start(1, move || Exporter {
            export: Export::new(source.clone(), RdbTarget::Unstated),
            held_bytes_max: memory / HELD_SHARE,
        })
    }
}

impl Actor for Exporter {
    type Context = SyncContext<Self>;
}

impl Handler<Advance> for Exporter {
    type Result = Result<ExportStep, Damaged>;

    fn handle(&mut self, advance: Advance, _: &mut SyncContext<Self>) -> Self::Result {
        let step =
            self.export.step(&advance.chunk, advance.mono).map_err(|error| error.to_string())?;
        // The client has no way to accept a loss.
        if let Some(loss) = self.export.losses().find(|loss| loss.needs_consent()) {
            return Err(Damaged(format!("an RDB file {loss}, or run admin export --accept-loss")));
        }
        if self.export.held_bytes() > self.held_bytes_max {
            return Err(Damaged(format!(
                "a value or an eventual partition exceeds {} bytes: run admin export, or raise \
                 limits.backup",
                self.held_bytes_max
            )));
        }
        if matches!(step, ExportStep::Done) {
            for loss in self.export.losses() {
                log::warn!(target: "backup", "the exported RDB file {loss}");
            }
        }
        Ok(step)
    }
}
