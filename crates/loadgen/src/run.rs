//! Runs a [`Load`]: opens the connections, starts the workers and adds up their reports.

use crate::connection::Connection;
use crate::keys::StreamRng;
use crate::operations::{Audit, Operations};
use crate::replies::Replies;
use crate::requests::{Requests, Workload};
use crate::schedule::Schedule;
use crate::stats::LoadStats;
use crate::worker::{Plan, Report, Supply, Worker};
use crate::{Load, LoadError, Outcome, RETRY_PAUSE, Until, closed, replies};
use quorate_resp::encode_request;
use quorate_transport::dial::Channel;
use quorate_transport::socket::blocking::TcpStream;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// The minimum pipeline depth while prefilling keys. The prefill is not measured, so it can run as
/// fast as possible.
const FILL_PIPELINE_MIN: u32 = 64;

/// The minimum timeout while prefilling keys, because deep pipelines take longer.
const FILL_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// Returns the sum of all the workers' reports. Calls `on_second` for each complete second, once
/// all workers have reported it.
pub(crate) fn collect(
    inbox: &mpsc::Receiver<Report>,
    workers: usize,
    mut on_second: impl FnMut(u64, &LoadStats),
) -> LoadStats {
    let mut total = LoadStats::default();
    let mut open: BTreeMap<u64, (usize, LoadStats)> = BTreeMap::new();
    for report in inbox {
        total.add(&report.stats);
        if !report.whole {
            continue;
        }
        let (reported, stats) = open.entry(report.second).or_default();
        *reported += 1;
        stats.add(&report.stats);
        if *reported == workers {
            on_second(report.second, stats);
            open.remove(&report.second);
        }
    }
    total
}

impl Load {
    /// Sends one request to every target, so that a target that is down or still loading is not
    /// mistaken for a slow one during measurement.
    pub fn probe(&self) -> Result<(), LoadError> {
        // Use a key command, because a server that is not ready may still reply to PING.
        let probe = |target: &String| {
            match self.call(target, &mut self.dial(target)?, &["EXISTS", "key:000000000000"]) {
                // The user may be allowed to run the workload but not this probe.
                Err(LoadError::NotReady(_, error)) if error.contains("NOPERM") => Ok(()),
                reply => reply.map(drop),
            }
        };
        self.targets.iter().try_for_each(probe)
    }

    /// Writes every key of the workload once, so that reads in the measured run find a value. Fails
    /// if any write gets an error reply.
    pub fn fill(&self) -> Result<Outcome, LoadError> {
        let pipeline = self.workload.pipeline.max(FILL_PIPELINE_MIN);
        let workload = Workload { pipeline, ..self.workload.clone() };
        let supply = self.split_range(workload.keys).map(|keys| Requests::filling(&workload, keys));
        let until = Until::Requests(workload.keys);
        let timeout = self.timeout.max(FILL_TIMEOUT_MIN);
        let load = Self { rate: None, warmup: Duration::ZERO, until, timeout, ..self.clone() };
        let outcome =
            load.drive(supply.map(Supply::Batches).collect(), |_, _| ControlFlow::Continue(()))?;
        let LoadStats { errors, unknown, first_error, .. } = &outcome.stats;
        match first_error {
            Some(error) => Err(LoadError::PrefillFailed(errors + unknown, error.clone())),
            None => Ok(outcome),
        }
    }

    /// Runs the load, and calls `on_second` with the statistics of each completed second, numbered
    /// from 1. Returning `Break` from the callback stops the run early.
    pub fn run(
        &self,
        on_second: impl FnMut(u64, &LoadStats) -> ControlFlow<()>,
    ) -> Result<Outcome, LoadError> {
        let threads = self.threads as u64;
        let supply = (0..threads).map(|thread| {
            let rng = StreamRng::new(self.seed, thread);
            match self.workload.preset {
                Some(preset) => Supply::Operations(Operations::new(
                    preset,
                    &self.workload,
                    rng,
                    thread,
                    threads,
                )),
                None => Supply::Batches(Requests::drawn(&self.workload, rng)),
            }
        });
        self.drive(supply.collect(), on_second)
    }

    /// Reads all bank accounts in one atomic MGET, so that a transfer with an unknown outcome is
    /// seen in full or not at all. Tries the targets in turn for up to `outage_max`.
    pub fn audit(&self) -> Result<Audit, LoadError> {
        let mut request = vec![b"MGET".to_vec()];
        request.extend((0..self.workload.keys).map(|account| self.workload.key(account)));
        let (began, mut attempt) = (Instant::now(), 0);
        loop {
            let target = &self.targets[attempt % self.targets.len()];
            attempt += 1;
            match self.dial(target).and_then(|mut socket| self.call(target, &mut socket, &request))
            {
                Ok(reply) => return Ok(Audit::new(self.workload.keys, replies::strings(&reply))),
                Err(error) if began.elapsed() > self.outage_max => return Err(error),
                Err(_) => thread::sleep(RETRY_PAUSE),
            }
        }
    }

    /// Divides `0..total` among the threads as evenly as possible.
    fn split_range(&self, total: u64) -> impl Iterator<Item = Range<u64>> + use<> {
        let threads = self.threads as u64;
        let bound =
            move |thread| (u128::from(total) * u128::from(thread) / u128::from(threads)) as u64;
        (0..threads).map(move |thread| bound(thread)..bound(thread + 1))
    }

    fn drive(
        &self,
        supply: Vec<Supply>,
        mut on_second: impl FnMut(u64, &LoadStats) -> ControlFlow<()>,
    ) -> Result<Outcome, LoadError> {
        assert!(self.threads >= 1 && self.clients >= self.threads, "each thread has a connection");
        let mut connections: Vec<Vec<Connection>> = Vec::new();
        connections.resize_with(self.threads, Vec::new);
        for client in 0..self.clients {
            let target = client % (self.targets.len() - self.standbys);
            let connection = Connection::new(target, self.dial(&self.targets[target])?);
            connections[client % self.threads].push(connection.map_err(LoadError::Io)?);
        }
        // Start the clock here, so that connection setup is not measured.
        let start = Instant::now();
        let origin = start + self.warmup;
        let end = match self.until {
            Until::Elapsed(duration) => Some(origin + duration),
            Until::Requests(_) => None,
        };
        let requests = match self.until {
            Until::Elapsed(_) => None,
            Until::Requests(total) => Some(total),
        };
        let abort = AtomicBool::new(false);
        let (reports, inbox) = mpsc::channel();
        thread::scope(|scope| {
            let mut threads = Vec::new();
            let mut split_range = self.split_range(requests.unwrap_or_default());
            for (stream, (supply, connections)) in (0..).zip(supply.into_iter().zip(connections)) {
                let left =
                    split_range.next().filter(|_| requests.is_some()).map(|s| s.end - s.start);
                let schedule =
                    self.rate.map(|rate| Schedule::new(rate, stream, self.threads as u64));
                let plan = Plan { start, origin, end, left, schedule };
                let worker = Worker::new(self, connections, supply, plan, reports.clone(), &abort)
                    .map_err(LoadError::Io)?;
                let builder = thread::Builder::new().name("load".to_owned());
                let spawned = builder.spawn_scoped(scope, || {
                    let done = worker.run();
                    if done.is_err() {
                        abort.store(true, Ordering::Relaxed);
                    }
                    done
                });
                // On failure, stop the running threads first, because leaving the scope waits for
                // them.
                threads.push(spawned.map_err(|error| {
                    abort.store(true, Ordering::Relaxed);
                    LoadError::Io(error)
                })?);
            }
            // Drop this sender, so that the channel closes when the last worker exits.
            drop(reports);
            let stats = collect(&inbox, self.threads, |second, stats| {
                if on_second(second, stats).is_break() {
                    abort.store(true, Ordering::Relaxed);
                }
            });
            let mut last_reply = origin;
            for thread in threads {
                match thread.join() {
                    Ok(done) => last_reply = last_reply.max(done?),
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            let ended = last_reply.max(end.unwrap_or(origin).min(Instant::now()));
            Ok(Outcome { elapsed: ended - origin, stats })
        })
    }

    pub(crate) fn dial(&self, target: &str) -> Result<Channel<TcpStream>, LoadError> {
        let address = target
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
        let address = address.ok_or_else(|| io::Error::other("expected HOST:PORT"));
        let channel =
            address.and_then(|(host, port)| self.dialler.log_in(host, port, self.timeout));
        channel.map_err(|error| LoadError::Unreachable(target.to_owned(), error))
    }

    /// Sends one command on a blocking connection, and returns its encoded reply. An error reply
    /// becomes [`LoadError::NotReady`].
    pub(crate) fn call(
        &self,
        target: &str,
        socket: &mut Channel<TcpStream>,
        command: &[impl AsRef<[u8]>],
    ) -> Result<Vec<u8>, LoadError> {
        let lost = |error: io::Error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                LoadError::TimedOut(target.to_owned(), self.timeout)
            }
            _ => LoadError::Lost(target.to_owned(), error),
        };
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        encode_request(command, &mut request);
        socket.write_all(&request).and_then(|()| socket.flush()).map_err(lost)?;
        let mut replies = Replies::default();
        let mut buffer = [0; 4096];
        loop {
            let read = match socket.read(&mut buffer) {
                // The process was suspended, for example by Ctrl-Z, and resumed. See signal(7).
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Ok(0) => return Err(lost(closed())),
                read => read.map_err(lost)?,
            };
            let read = &buffer[..read];
            reply.extend_from_slice(read);
            let scanned =
                replies.scan(read).map_err(|error| LoadError::NotResp(target.to_owned(), error))?;
            if let Some(error) = replies.take_first_error() {
                return Err(LoadError::NotReady(target.to_owned(), error));
            }
            if scanned.replies > 0 {
                return Ok(reply);
            }
        }
    }
}
