//! A handle of a thread that runs actors and tasks.

use actix::dev::channel::channel;
use actix::{Actor, Addr, Context};
use quorate_base::error::{Error, Result};
use std::fmt::Debug;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The capacity of a mailbox, in messages, unless its actor sets another. This is actix's default.
const MAILBOX: usize = 16;

/// A thread of the binary, or a simulated one. Tasks and actors need one with a tokio runtime, such as an
/// actix arbiter.
pub trait Executor: Debug + Send + Sync {
    /// Runs `job` on the thread, after all earlier jobs. Drops it if the thread has exited.
    fn execute(&self, job: Box<dyn FnOnce() + Send>);

    /// Returns the CPU time of the thread in ms, or `None` if it has exited or is not measured.
    fn cpu_ms(&self) -> Option<u64>;
}

/// A shared handle of an [`Executor`].
#[derive(Clone, Debug)]
pub struct Thread(Arc<dyn Executor>);

impl Thread {
    /// Creates a handle of `executor`.
    pub fn new(executor: impl Executor + 'static) -> Thread {
        Thread(Arc::new(executor))
    }

    /// Runs `job` on the thread.
    pub fn execute(&self, job: impl FnOnce() + Send + 'static) {
        self.0.execute(Box::new(job));
    }

    /// Runs `work` on the thread, and returns its result. The work fails if the thread has exited.
    pub fn run<T: Send + 'static, W: FnOnce() -> Result<T> + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = Result<T>> + use<T, W> {
        let (sender, receiver) = oneshot::channel();
        self.execute(move || drop(sender.send(work())));
        async {
            receiver.await.unwrap_or_else(|_| Err(Error::Directory("the node is stopping".into())))
        }
    }

    /// Runs the task that `create` returns on the thread. The task need not be `Send`.
    pub fn spawn<F: Future<Output = ()> + 'static>(
        &self,
        create: impl FnOnce() -> F + Send + 'static,
    ) {
        self.execute(|| drop(actix_rt::spawn(create())));
    }

    /// Creates an actor on the thread, and starts it.
    pub fn start<A: Actor<Context = Context<A>>>(
        &self,
        create: impl FnOnce() -> A + Send + 'static,
    ) -> Addr<A> {
        let (sender, mailbox) = channel(MAILBOX);
        self.spawn(|| Context::with_receiver(mailbox).into_future(create()));
        Addr::new(sender)
    }

    /// Returns the CPU time of the thread in ms, or `None` if the thread has exited.
    pub fn cpu_ms(&self) -> Option<u64> {
        self.0.cpu_ms()
    }
}
