//! The memory alarm, which rejects writes before the kernel kills a node.
//!
//! `limits.memory` covers only the tables, and only leaders enforce it. A process can still outgrow
//! its cgroup through buffers, through fragmentation, or as the follower of a leader with more
//! memory. Each node therefore samples its resident memory:
//!
//! | Share of the available memory | Action |
//! | --- | --- |
//! | 75% | Returns cached free memory to the kernel, once a second, and makes caches shrink. |
//! | 80% | Closes the clients that have left the most push messages unread. |
//! | 85% | Raises the alarm, which rejects writes that need memory, and closes stalled readers. |
//! | 92% | Extends the alarm to all tables. Below this, it covers only caches if they hold keys. |
//!
//! A follower cannot reject a log entry. If replicated data is a likely cause, the node therefore
//! raises the alarm on all nodes. An alarm expires unless it is renewed, so a node that crashes or
//! is cut off blocks nobody.

use super::env::NodeEnv;
use super::node_memory::NodeMemory;
use super::router::Router;
use quorate_base::eviction::AlarmScope;
use quorate_batch::admission::MemoryPressure;
use quorate_config::Config;
use quorate_partition::bucket::ceiling::{
    ALARM_PERCENT, MemoryCeiling, PRESSURE_PERCENT, alarm_scope,
};
use quorate_sys::memory::release_free_memory;
use quorate_wire::Packet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The share of the available memory up to which unread push messages may fill the node.
const PUSH_PERCENT: u64 = 80;

const RELEASE_INTERVAL_MS: u64 = 1_000;

/// The time in ms for which the tables' size is unreliable after startup, because some Buckets may
/// not have reported yet.
const STARTUP_MS: u64 = 1_000;

/// The interval between samples. `SLOW_PERIOD` applies while the first threshold is more than
/// `AMPLE_BYTES` away, and `FAST_PERIOD` above that threshold.
const FAST_PERIOD: Duration = Duration::from_millis(5);
const PERIOD: Duration = Duration::from_millis(25);
const SLOW_PERIOD: Duration = Duration::from_secs(1);
const AMPLE_BYTES: u64 = 4 << 30;

/// Describes the writes that an alarm rejects, for the log.
pub fn rejected_writes(scope: AlarmScope) -> &'static str {
    match scope {
        AlarmScope::Caches => "writes to caches",
        AlarmScope::AllTables => "writes that need memory",
    }
}

/// Samples the process's resident memory for as long as the node runs.
pub(super) async fn monitor(
    config: Arc<Config>,
    env: NodeEnv,
    router: Arc<Router>,
    memory: Arc<NodeMemory>,
) {
    let share = |percent| match config.process_memory {
        0 => u64::MAX,
        available => available / 100 * percent,
    };
    let sample = || (env.usage)().map_or(0, |usage| usage.resident);
    let is_replicated = || router.config().classes().iter().any(|class| class.replicas > 1);
    let (alarm, mut was_raised, mut next_release) = (&router.memory_alarm, false, 0);
    let (mut ceiling, started) = (MemoryCeiling::default(), (env.clock)().mono);
    let mut after_release = 0;
    loop {
        let (mut resident, mono) = (sample(), (env.clock)().mono);
        // Cached free memory must not cause an alarm, or extend one to all tables.
        let has_grown = resident >= share(ALARM_PERCENT) && resident >= after_release + share(1);
        if has_grown || resident >= share(PRESSURE_PERCENT) && mono >= next_release {
            release_free_memory();
            (resident, next_release) = (sample(), mono + RELEASE_INTERVAL_MS);
            after_release = resident;
        }
        let usage = memory.without(&Default::default());
        if mono >= started + STARTUP_MS {
            let tables = (usage.total - usage.garbage) as u64;
            let bytes = ceiling.update(mono, resident, config.process_memory, tables);
            if bytes.is_some() && memory.ceiling().is_none() && usage.evictable() > 0 {
                log::info!(
                    target: "node",
                    "the process uses {} of {} MiB: caches evict before their limits",
                    resident >> 20, config.process_memory >> 20
                );
            }
            memory.set_ceiling(bytes.and_then(|bytes| bytes.try_into().ok()));
        }
        let scope = alarm_scope(resident, config.process_memory, usage.evictable());
        let pressure = match scope {
            Some(_) => MemoryPressure::Critical,
            None if resident >= share(PRESSURE_PERCENT) => MemoryPressure::High,
            None => MemoryPressure::Low,
        };
        let signed = |bytes: u64| isize::try_from(bytes).unwrap_or(isize::MAX);
        memory.set_pressure(pressure, signed(share(PUSH_PERCENT)) - signed(resident));
        if let Some(scope) = scope {
            if alarm.raise(scope, mono) {
                log::warn!(
                    target: "node",
                    "memory alarm: the process uses {} of {} MiB, rejecting {}; delete keys or \
                     add memory",
                    resident >> 20, config.process_memory >> 20, rejected_writes(scope)
                );
            }
            // Other nodes need not stop for memory that this node's clients hold in buffers.
            if is_replicated() && memory.total() as u64 >= resident / 3 {
                router.broadcast(&Packet::LowMemory(scope));
            }
        }
        if std::mem::replace(&mut was_raised, alarm.is_raised(mono)) && !was_raised {
            log::info!(target: "node", "the memory alarm has ended");
        }
        let period = match share(PRESSURE_PERCENT).saturating_sub(resident) {
            0 => FAST_PERIOD,
            1..=AMPLE_BYTES => PERIOD,
            _ => SLOW_PERIOD,
        };
        sleep(period).await;
    }
}
