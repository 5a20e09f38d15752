//! `admin cutover`: ends a migration at a moment when the cluster has every write of the source
//! Redis. The *follower* is the `admin follow` process that copies the writes. While it runs, key
//! expiry is suspended in the cluster.
//!
//! | Step | State if the command dies after it |
//! | --- | --- |
//! | 1. Wait until the follower keeps up. | Nothing has changed. |
//! | 2. Pause the source's writes for 5 s, and wait for lag zero. | Writes resume within 5 s. |
//! | 3. Extend the pause, and confirm lag zero. | The source is paused, and still followed. |
//! | 4. Mark the migration as done. | The follower exits. Expiry is still suspended. |
//! | 5. Resume expiry, and report. | The cut-over is complete. |
//!
//! Clients switch only after the report, so no step loses a write. The command can be repeated.
//!
//! The command never ends a pause. An earlier or concurrent run may have told the clients to
//! switch, and a source has only one pause, whose end would release their blocked writes.

use super::checkpoint::{Checkpoint, Phase};
use super::stream::Commands;
use super::target::{Swap, Target};
use super::topology::{Head, REQUEST_TIMEOUT, Topology};
use super::{SLOTS_MOVED, SWAP_ATTEMPTS, Stop};
use crate::admin::source::SourceOptions;
use crate::admin::{Cluster, call, show, unexpected_reply};
use crate::link::Link;
use crate::output::{Failure, Reword};
use clap::Args;
use quorate_config::duration::parse_duration;
use quorate_resp::Value;
use std::time::Duration;
use tokio::time::Instant;

/// The pause in which the lag must reach zero.
const TRIAL_PAUSE: Duration = Duration::from_secs(5);

/// The lag that is accepted before the pause. It grows by `LAG_STEP` with each measurement.
const LAG_STEP: Duration = Duration::from_millis(200);
const LAG_MAX: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, Args)]
pub(in crate::admin) struct CutoverOptions {
    #[command(flatten)]
    source: SourceOptions,
    /// Keep writes paused at the source for this long, while the clients switch
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = parse_pause)]
    pause: Duration,
    /// Do not pause the source, because its writers have been stopped; required before Redis 6.2
    #[arg(long, conflicts_with = "pause")]
    no_pause: bool,
    /// Pause a source that Sentinel monitors; first raise its down-after-milliseconds above the
    /// pause
    #[arg(long, conflicts_with = "no_pause")]
    ignore_sentinel: bool,
    /// Give up if the follower has not caught up after this long
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

struct Cutover<'a> {
    target: Target<'a>,
    topology: Topology,
    /// A connection to each shard's primary.
    links: Vec<Link>,
}

/// Performs the cut-over, and reports that clients can switch.
pub(in crate::admin) fn run(cluster: &Cluster, options: &CutoverOptions) -> Result<(), Failure> {
    let topology = Topology::discover(&options.source)?;
    let timeout = options.timeout;
    let links = topology.shards.iter().map(|shard| shard.primary.link(REQUEST_TIMEOUT));
    let links = links.collect::<Result<_, _>>()?;
    let mut cutover = Cutover { target: Target::new(cluster, timeout), topology, links };
    let is_repeated = cutover.target.checkpoint(0)?.is_some_and(|one| one.phase == Phase::Done);
    if is_repeated {
        // An earlier run may have died before its last step.
        cutover.target.release()?;
    }
    if !options.no_pause && !options.ignore_sentinel {
        cutover.links.iter_mut().try_for_each(|link| check_no_sentinel(link, options.pause))?;
    }
    cutover.approach(timeout)?;
    if options.no_pause {
        cutover.finish(timeout)?;
        return show("clients can switch: the cluster has all writes that the source has accepted");
    }
    let (paused_at, pause) = (Instant::now(), options.pause);
    let clients = match is_repeated {
        true => "clients that switched after an earlier run must stay with the cluster",
        false => "do not switch the clients",
    };
    cutover.dry_run().reword(|reason| {
        format!("{reason}; {clients}. This run's pause ends within {} s", TRIAL_PAUSE.as_secs())
    })?;
    // `finish` reads the offsets again, so it does not matter if the first pause has run out.
    cutover.pause(pause).and_then(|()| cutover.finish(TRIAL_PAUSE)).reword(|reason| {
        format!(
            "{reason}; {clients}. The source may stay paused for {} s: run `cutover` again or, if \
             no client has switched, run CLIENT UNPAUSE on each of its primaries",
            pause.as_secs()
        )
    })?;
    if paused_at.elapsed() >= pause {
        return Err(
            format!("the pause ran out during the cut-over; {clients}: run it again").into()
        );
    }
    show(&format!(
        "clients can switch: the cluster has all writes, {} ms after the source was paused\n\
         The source accepts writes again in {} s, and those will not be copied. Move its clients \
         or stop it before then.",
        paused_at.elapsed().as_millis(),
        pause.as_secs()
    ))
}

impl Cutover<'_> {
    /// Waits until the lag is small, so that the pause is short.
    fn approach(&mut self, timeout: Duration) -> Result<(), Failure> {
        let (begun, mut accepted) = (Instant::now(), LAG_STEP);
        loop {
            let round = Instant::now();
            self.catch_up(timeout.saturating_sub(begun.elapsed()))?;
            if round.elapsed() <= accepted {
                return Ok(());
            }
            accepted = (accepted + LAG_STEP).min(LAG_MAX);
        }
    }

    /// Makes the checks of `finish` in a short pause, so that a failure rarely leaves a long one.
    fn dry_run(&mut self) -> Result<(), Failure> {
        self.pause(TRIAL_PAUSE)?;
        let stored = self.catch_up(TRIAL_PAUSE)?;
        self.check_primaries()?;
        match stored.iter().all(|one| one.phase == Phase::Done) {
            true => Ok(()),
            false => self.target.check_hold(),
        }
    }

    /// Waits for lag zero, stops the follower, and resumes expiry and clients' writes.
    fn finish(&mut self, timeout: Duration) -> Result<(), Failure> {
        for _ in 0..SWAP_ATTEMPTS {
            let stored = self.catch_up(timeout)?;
            self.check_primaries()?;
            if stored.iter().all(|one| one.phase == Phase::Done) {
                return Ok(());
            }
            self.target.check_hold()?;
            let done = |old: &Checkpoint| Checkpoint { phase: Phase::Done, ..old.next() };
            let done: Vec<_> = stored.iter().map(done).collect();
            let swaps = stored.iter().zip(&done).enumerate();
            let swaps = swaps.map(|(shard, (old, new))| Swap { shard, old: Some(old), new });
            match self.target.commit(&swaps.collect::<Vec<_>>(), &Commands::default()) {
                // The follower has committed a heartbeat of the source.
                Err(Stop::Superseded) => continue,
                committed => committed.map_err(Stop::reason)?,
            }
            return self.target.release();
        }
        Err("the source is still accepting writes".into())
    }

    /// Fails if slots have moved, or if a shard has a primary other than the connected one.
    fn check_primaries(&mut self) -> Result<(), Failure> {
        let addresses = |topology: &Topology| -> Vec<String> {
            topology.shards.iter().map(|shard| shard.primary.to_string()).collect()
        };
        let before = addresses(&self.topology);
        self.topology.check_slots()?;
        match addresses(&self.topology) == before {
            true => Ok(()),
            false => Err("a shard of the source has failed over: run `cutover` again".into()),
        }
    }

    /// Waits until the cluster has all writes that the source has now. Returns the checkpoints.
    fn catch_up(&mut self, timeout: Duration) -> Result<Vec<Checkpoint>, Failure> {
        let begun = Instant::now();
        let mut heads = self.links.iter_mut().map(Head::read).collect::<Result<Vec<_>, _>>()?;
        let mut reached = Vec::new();
        for (shard, (link, head)) in self.links.iter_mut().zip(&mut heads).enumerate() {
            loop {
                let (stored, source) = (self.target.checkpoint(shard)?, link.address());
                let behind = shortfall(stored.as_ref(), head, self.topology.layout);
                let Some(behind) = behind.reword(|reason| format!("{source}: {reason}"))? else {
                    reached.extend(stored);
                    break;
                };
                if begun.elapsed() >= timeout {
                    return Err(format!("{source}: {behind}; is `admin follow` running?").into());
                }
                std::thread::sleep(POLL_INTERVAL);
                // The source takes a new replication ID when its first replica attaches.
                if stored.is_none_or(|stored| Some(stored.history) != head.history) {
                    *head = Head::read(link)?;
                }
            }
        }
        Ok(reached)
    }

    fn pause(&mut self, duration: Duration) -> Result<(), Failure> {
        let request = ["CLIENT", "PAUSE", &duration.as_millis().to_string(), "WRITE"];
        self.links.iter_mut().try_for_each(|link| match call(link, &request)? {
            Value::Simple(_) => Ok(()),
            other => Err(unexpected_reply(&other)).reword(|reason| format!("{} rejects CLIENT PAUSE WRITE ({reason}): stop its writers, and pass --no-pause", link.address())),
        })
    }
}

fn parse_pause(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|pause| pause.as_secs() >= 10)
        .ok_or_else(|| "the pause must be at least 10s".to_owned())
}

/// Fails if a Sentinel monitors the server. The pause blocks the Sentinel's `PUBLISH`, and the
/// `PING`s behind it, so the Sentinel would promote a replica that accepts writes again.
fn check_no_sentinel(link: &mut Link, pause: Duration) -> Result<(), Failure> {
    let reply = call(link, &["PUBSUB", "NUMSUB", "__sentinel__:hello"])?;
    let source = link.address();
    match &reply {
        Value::Array(counts) if counts.last() == Some(&Value::Int(0)) => Ok(()),
        Value::Array(_) => Err(format!(
            "Sentinel monitors {source}, and would replace it with a writable replica during the \
             pause: run `SENTINEL SET name down-after-milliseconds {}` on every Sentinel, and pass \
             --ignore-sentinel",
            2 * pause.as_millis()
        ).into()),
        other => Err(unexpected_reply(other)).reword(|reason| format!("cannot check whether Sentinel monitors {source} ({reason}): grant +pubsub|numsub, or pass \
             --ignore-sentinel if none does")),
    }
}

/// Describes what the cluster lacks of the stream up to `head`, or returns `None` if it has all.
///
/// # Errors
/// Fails if waiting cannot help.
fn shortfall(
    stored: Option<&Checkpoint>,
    head: &Head,
    layout: u32,
) -> Result<Option<String>, Failure> {
    if !head.is_primary {
        return Err("the server is a replica: give the URL of its primary".into());
    }
    let Some(stored) = stored else { return Ok(Some("no migration has begun".into())) };
    let is_same_history = head.history.as_ref().is_none_or(|history| *history == stored.history);
    let missing = head.offset.saturating_sub(stored.position.offset);
    match stored.phase {
        _ if stored.layout != layout => Err(SLOTS_MOVED.into()),
        Phase::Empty | Phase::Loading => Ok(Some("the snapshot is not loaded yet".into())),
        _ if is_same_history && missing == 0 => Ok(None),
        Phase::Done => Err("the cluster was cut over earlier, and the source may have accepted \
                            writes since: check with `admin compare`"
            .into()),
        Phase::Streaming if is_same_history => Ok(Some(format!("the lag is {missing} bytes"))),
        Phase::Streaming => Ok(Some("the cluster has followed a different server".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_stream_of_the_same_primary_permits_a_cut_over() {
        let head = Head { history: Some("a".into()), offset: 10, is_primary: true };
        let at = |phase, history: &str, offset| {
            let mut stored = Checkpoint { phase, history: history.into(), ..Checkpoint::new(1, 7) };
            stored.position.offset = offset;
            stored
        };
        let is_behind = |stored| shortfall(Some(&stored), &head, 7).map(|one| one.is_some()).ok();
        assert_eq!(is_behind(at(Phase::Streaming, "a", 10)), Some(false));
        assert_eq!(is_behind(at(Phase::Streaming, "a", 9)), Some(true));
        assert_eq!(is_behind(at(Phase::Streaming, "b", 99)), Some(true));
        assert_eq!(is_behind(at(Phase::Loading, "a", 10)), Some(true));
        assert_eq!(is_behind(at(Phase::Done, "a", 10)), Some(false));
        assert_eq!(is_behind(at(Phase::Done, "a", 9)), None);
        let complete = at(Phase::Streaming, "a", 10);
        assert!(shortfall(Some(&complete), &head, 8).is_err());
        assert!(shortfall(Some(&complete), &Head { is_primary: false, ..head }, 7).is_err());
    }
}
