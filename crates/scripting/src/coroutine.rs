//! Runs a script in *slices* of time, between which its thread does other work.
//!
//! Lua 5.1 cannot yield across a call into C or Rust, and a script spends most of its time in such
//! calls. The whole run therefore gets a stack of its own, which can be left and re-entered at any
//! depth.

use crate::RunContext;
use corosensei::stack::DefaultStack;
use corosensei::{CoroutineResult, Yielder};
use quorate_base::meter;
use quorate_commands::argv::Argv;
use quorate_commands::reply::Reply;
use quorate_commands::spec::Spec;
use std::cell::{Cell, RefCell};
use std::time::Duration;

/// The size of a run's stack in bytes, as for a thread. Only the pages in use take memory.
const STACK_BYTES: usize = 2 << 20;

/// How much longer a script may run once it is speculative, and continues only to discover which
/// keys it must lock. If it has already run for longer, it gets that time instead. The runs of a
/// script that needs many keys therefore double in length, which keeps their number small.
const SPECULATION_TIME: Duration = Duration::from_millis(50);

/// The context of one slice. The run pauses once it [is late](RunContext::is_late).
pub type Slice = Box<dyn RunContext>;

/// A run that produces a `T`. Dropping it stops the script, as if it had run out of time.
pub(crate) struct Coroutine<T>(corosensei::Coroutine<Option<Slice>, (), Box<T>>);

impl<T: 'static> Coroutine<T> {
    /// Prepares a run, which starts with the first slice. Returns `None` if there is no memory for
    /// its stack.
    pub(crate) fn new(run: impl FnOnce(&Slices<'_>) -> T + 'static) -> Option<Coroutine<T>> {
        // The library passes at most 1 KiB between the stacks.
        let run = Box::new(run);
        let start = |yielder: &Yielder<_, _>, first| {
            let (current, spent, guesses_until) =
                (RefCell::new(first), Cell::default(), Cell::new(None));
            Box::new(run(&Slices { yielder, current, spent, guesses_until }))
        };
        Some(Coroutine(corosensei::Coroutine::with_stack(
            DefaultStack::new(STACK_BYTES).ok()?,
            start,
        )))
    }

    /// Runs for one slice, and returns the result if that was the last.
    pub(crate) fn resume(&mut self, slice: Slice) -> Option<T> {
        match self.0.resume(Some(slice)) {
            CoroutineResult::Yield(()) => None,
            CoroutineResult::Return(result) => Some(*result),
        }
    }
}

impl<T> Drop for Coroutine<T> {
    /// Lets the run return by itself. Its stack cannot be unwound, because it has frames of C code.
    fn drop(&mut self) {
        if self.0.started() && !self.0.done() {
            self.0.resume(None);
        }
    }
}

/// A run's access to its slices.
pub(crate) struct Slices<'a> {
    yielder: &'a Yielder<Option<Slice>, ()>,
    /// `None` once the run must stop.
    current: RefCell<Option<Slice>>,
    /// The duration of the earlier slices.
    spent: Cell<Duration>,
    /// The value of [`RunContext::elapsed`] at which a speculative run stops.
    guesses_until: Cell<Option<Duration>>,
}

impl Slices<'_> {
    /// Ends the slice. Returns true when the next one begins, or false if the run must stop.
    pub(crate) fn pause(&self) -> bool {
        let Some(slice) = self.current.take() else { return false };
        self.spent.set(self.spent.get() + slice.elapsed());
        drop(slice);
        self.current.replace(meter::suspend(|| self.yielder.suspend(())));
        self.current.borrow().is_some()
    }
}

impl RunContext for &Slices<'_> {
    fn is_late(&mut self, is_guessing: bool) -> bool {
        if is_guessing {
            let now = self.elapsed();
            let until = self.guesses_until.get().unwrap_or(now + SPECULATION_TIME.max(now));
            self.guesses_until.set(Some(until));
            if now >= until {
                return true;
            }
        }
        let is_over = self.current.borrow_mut().as_mut().is_none_or(|slice| slice.is_late(false));
        is_over && !self.pause()
    }

    fn elapsed(&self) -> Duration {
        self.spent.get()
            + self.current.borrow().as_ref().map_or(Duration::ZERO, |one| one.elapsed())
    }

    fn execute_node_command(&mut self, spec: &'static Spec, argv: Argv<'_>, reply: &mut Reply<'_>) {
        match &mut *self.current.borrow_mut() {
            Some(slice) => slice.execute_node_command(spec, argv, reply),
            None => reply.error("ERR the script run was aborted"),
        }
    }
}
