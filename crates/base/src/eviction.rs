//! The eviction policies that a table can have, under Redis's names.

use serde::{Deserialize, Serialize};

/// The rule for choosing the keys that a table deletes when it exceeds its memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvictionPolicy {
    /// Never evicts. Writes that need memory are rejected instead.
    #[default]
    NoEviction,
    /// Evicts any key, in this order.
    AllKeys(EvictionOrder),
    /// Evicts only keys that have an expiry, in this order.
    Volatile(EvictionOrder),
}

/// The order in which a table evicts its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvictionOrder {
    /// The least useful keys first. One algorithm weighs recency against frequency, so this order
    /// differs from `Lfu` only in its name.
    Lru,
    /// The same order as `Lru`.
    Lfu,
    /// The least recently modified keys first. Reads do not count.
    Lrm,
    /// No particular order.
    Random,
    /// The keys that expire soonest first.
    Ttl,
}

impl EvictionPolicy {
    /// All policies with their names, in the order in which Redis lists them.
    pub const NAMED: [(&str, EvictionPolicy); 10] = [
        ("volatile-lru", EvictionPolicy::Volatile(EvictionOrder::Lru)),
        ("volatile-lfu", EvictionPolicy::Volatile(EvictionOrder::Lfu)),
        ("volatile-random", EvictionPolicy::Volatile(EvictionOrder::Random)),
        ("volatile-ttl", EvictionPolicy::Volatile(EvictionOrder::Ttl)),
        ("volatile-lrm", EvictionPolicy::Volatile(EvictionOrder::Lrm)),
        ("allkeys-lru", EvictionPolicy::AllKeys(EvictionOrder::Lru)),
        ("allkeys-lfu", EvictionPolicy::AllKeys(EvictionOrder::Lfu)),
        ("allkeys-random", EvictionPolicy::AllKeys(EvictionOrder::Random)),
        ("allkeys-lrm", EvictionPolicy::AllKeys(EvictionOrder::Lrm)),
        ("noeviction", EvictionPolicy::NoEviction),
    ];

    /// Returns the policy with this name, if any.
    pub fn named(name: &str) -> Option<EvictionPolicy> {
        Self::NAMED.iter().find(|(known, _)| *known == name).map(|(_, policy)| *policy)
    }

    /// Returns the policy's name.
    pub fn name(self) -> &'static str {
        Self::NAMED.iter().find(|(_, policy)| *policy == self).map_or("", |(name, _)| name)
    }

    /// Returns the order of eviction, or `None` if the policy never evicts.
    pub fn order(self) -> Option<EvictionOrder> {
        match self {
            EvictionPolicy::NoEviction => None,
            EvictionPolicy::AllKeys(order) | EvictionPolicy::Volatile(order) => Some(order),
        }
    }

    /// Returns whether the policy spares keys that have no expiry.
    #[inline]
    pub fn is_volatile(self) -> bool {
        matches!(self, EvictionPolicy::Volatile(_))
    }
}
