//! The standard workloads, as streams of operations that are independent of any protocol.
//!
//! | Preset | Operations | Keys |
//! | --- | --- | --- |
//! | `ycsb-a` | 50% read, 50% update | Zipfian |
//! | `ycsb-b` | 95% read, 5% update | Zipfian |
//! | `ycsb-c` | 100% read | Zipfian |
//! | `ycsb-d` | 95% read, 5% insert | Zipfian, favouring the newest |
//! | `ycsb-f` | 50% read, 50% read-modify-write | Zipfian |
//! | `bank` | 100% transfer between two accounts | Uniform |
//!
//! The etcd driver in `bench/etcd` compiles this file too, with `keys`, `requests`, `schedule` and
//! `stats`, so that both generators send the same operations. These files must not use the crate's
//! other modules.

use crate::requests::{OPENING_BALANCE, Preset};
use std::collections::VecDeque;
use std::fmt;

use super::keys::{KeyChooser, StreamRng};
use super::requests::{Kind, Workload};

/// The maximum number of bank accounts. One command must be able to read them all.
pub const ACCOUNTS_MAX: u64 = 100_000;
/// The largest amount of one transfer.
const AMOUNT_MAX: u64 = 100;
/// The number of conflicts after which a transfer counts as an error.
pub(crate) const CONFLICTS_MAX: u32 = 100;

/// One operation, with the numbers of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read(u64),
    Update(u64),
    Insert(u64),
    /// A read, and then a write of the [`modified`] value. As in YCSB, the pair is not atomic.
    ReadModifyWrite(u64),
    /// A read of two accounts, and then a write of the [`transferred`] balances that succeeds only
    /// if neither account has changed.
    Transfer {
        accounts: [u64; 2],
        amount: i64,
    },
}

impl Operation {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Read(_) => Kind::Get,
            Self::Update(_) => Kind::Set,
            Self::Insert(_) => Kind::Insert,
            Self::ReadModifyWrite(_) => Kind::ReadModifyWrite,
            Self::Transfer { .. } => Kind::Transfer,
        }
    }
}

/// One thread's endless stream of operations.
///
/// Threads share no state. The numbers of their new keys are interleaved, and each thread reads
/// only the prefilled keys and its own finished inserts.
#[derive(Debug)]
pub(crate) struct Operations {
    preset: Preset,
    rng: StreamRng,
    /// The source of positions in this thread's keys: the prefilled ones, then its inserts.
    positions: KeyChooser,
    prefilled: u64,
    stream: u64,
    streams: u64,
    /// The position of the oldest insert that has not finished. All earlier keys may be read.
    readable: u64,
    /// Whether each insert from that position on has finished.
    inserts: VecDeque<bool>,
}

impl Operations {
    /// Creates stream number `stream` of `streams`.
    pub(crate) fn new(
        preset: Preset,
        workload: &Workload,
        rng: StreamRng,
        stream: u64,
        streams: u64,
    ) -> Self {
        let keys = workload.keys;
        assert!(preset != Preset::Bank || keys >= 2, "a transfer needs two accounts");
        Self {
            preset,
            rng,
            positions: KeyChooser::new(workload.distribution, keys),
            prefilled: keys,
            stream,
            streams,
            readable: keys,
            inserts: VecDeque::new(),
        }
    }

    pub(crate) fn draw(&mut self) -> Operation {
        let (reads, other) = self.preset.mix();
        let position = self.positions.draw(&mut self.rng);
        let key = self.key_at(position);
        match other {
            _ if self.rng.below(100) < reads => Operation::Read(key),
            Kind::Insert => {
                let key = self.key_at(self.readable + self.inserts.len() as u64);
                self.inserts.push_back(false);
                Operation::Insert(key)
            }
            Kind::ReadModifyWrite => Operation::ReadModifyWrite(key),
            Kind::Transfer => {
                let drawn = self.positions.draw(&mut self.rng);
                let payee = if drawn == key { (key + 1) % self.prefilled } else { drawn };
                let amount = 1 + self.rng.below(AMOUNT_MAX) as i64;
                Operation::Transfer { accounts: [key, payee], amount }
            }
            _ => Operation::Update(key),
        }
    }

    /// Records that a drawn operation has succeeded or failed. As in YCSB, an inserted key may be
    /// read once its insert and all earlier ones have finished.
    pub(crate) fn finish(&mut self, operation: Operation) {
        let Operation::Insert(key) = operation else { return };
        let position = self.prefilled + (key - self.prefilled) / self.streams;
        self.inserts[(position - self.readable) as usize] = true;
        while self.inserts.front() == Some(&true) {
            self.inserts.pop_front();
            self.readable += 1;
            self.positions.grow();
        }
    }

    fn key_at(&self, position: u64) -> u64 {
        match position.checked_sub(self.prefilled) {
            Some(insert) => self.prefilled + insert * self.streams + self.stream,
            None => position,
        }
    }
}

/// Returns the value that a read-modify-write stores: `value` with its first byte incremented.
pub(crate) fn modified(value: &[u8]) -> Vec<u8> {
    let mut value = value.to_vec();
    if let Some(first) = value.first_mut() {
        *first = first.wrapping_add(1);
    }
    value
}

/// Returns the payer's and the payee's balances after a transfer of at most the payer's balance.
/// Returns `None` if an account is missing or holds no number.
pub(crate) fn transferred(balances: &[Option<&[u8]>], amount: i64) -> Option<[String; 2]> {
    let &[payer, payee] = balances else { return None };
    let (payer, payee) = (balance(payer)?, balance(payee)?);
    let amount = amount.min(payer);
    Some([payer - amount, payee.checked_add(amount)?].map(|balance| balance.to_string()))
}

fn balance(value: Option<&[u8]>) -> Option<i64> {
    str::from_utf8(value?).ok()?.parse().ok().filter(|&balance| balance >= 0)
}

/// The result of checking the bank's invariant: every account exists and is not overdrawn, and the
/// total is unchanged. A lost update or half of a transfer changes the total.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Audit {
    accounts: u64,
    /// The number of accounts that hold a balance of 0 or more.
    valid: u64,
    total: i128,
}

impl Audit {
    /// Checks the values that one atomic read returned for the bank's `accounts` accounts.
    pub(crate) fn new(accounts: u64, values: Vec<Option<&[u8]>>) -> Self {
        let balances: Vec<i128> = values.into_iter().filter_map(balance).map(i128::from).collect();
        Self { accounts, valid: balances.len() as u64, total: balances.iter().sum() }
    }

    /// Returns whether the invariant holds.
    pub fn holds(&self) -> bool {
        self.valid == self.accounts && self.total == self.expected()
    }

    fn expected(&self) -> i128 {
        i128::from(self.accounts) * i128::from(OPENING_BALANCE)
    }
}

impl fmt::Display for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { accounts, valid, total }, expected) = (self, self.expected());
        write!(f, "{valid} of {accounts} accounts are valid and hold {total} of {expected}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operations(preset: Preset, keys: u64, stream: u64, streams: u64) -> Operations {
        let workload = crate::tests::preset(preset, keys);
        Operations::new(preset, &workload, StreamRng::new(1, stream), stream, streams)
    }

    #[test]
    fn presets_have_the_proportions_of_ycsb() {
        for (name, kind, percent) in [
            ("ycsb-a", Kind::Set, 50),
            ("ycsb-b", Kind::Set, 5),
            ("ycsb-c", Kind::Set, 0),
            ("ycsb-d", Kind::Insert, 5),
            ("ycsb-f", Kind::ReadModifyWrite, 50),
            ("bank", Kind::Transfer, 100),
        ] {
            let mut operations = operations(name.parse().unwrap(), 100, 0, 1);
            let kinds = (0..20_000).map(|_| operations.draw().kind());
            let others: Vec<Kind> = kinds.filter(|&drawn| drawn != Kind::Get).collect();
            assert!(others.iter().all(|&drawn| drawn == kind), "{name}");
            assert!(others.len().abs_diff(percent * 200) < 250, "{name}: {}", others.len());
        }
    }

    #[test]
    fn insert_is_read_only_after_it_and_all_earlier_ones_finish() {
        let mut operations = operations(Preset::D, 10, 1, 3);
        let drawn: Vec<Operation> = (0..1000).map(|_| operations.draw()).collect();
        let inserts: Vec<_> = drawn.into_iter().filter(|one| one.kind() == Kind::Insert).collect();
        assert_eq!(inserts[..3], [11, 14, 17].map(Operation::Insert));
        let mut newest_read_after = |finished| {
            operations.finish(finished);
            let reads = (0..1000).filter_map(|_| match operations.draw() {
                Operation::Read(key) => Some(key),
                _ => None,
            });
            reads.max()
        };
        assert_eq!(newest_read_after(inserts[1]), Some(9));
        assert_eq!(newest_read_after(inserts[0]), Some(14));
    }

    #[test]
    fn transfer_uses_two_accounts_and_never_overdraws() {
        let mut operations = operations(Preset::Bank, 2, 0, 1);
        for _ in 0..100 {
            let drawn = operations.draw();
            assert!(matches!(drawn, Operation::Transfer { accounts: [0, 1] | [1, 0], .. }));
        }
        let after = |payer: &[u8]| transferred(&[Some(payer), Some(b"5")], 30).map(|b| b.join(" "));
        assert_eq!(after(b"100").as_deref(), Some("70 35"));
        assert_eq!(after(b"20").as_deref(), Some("0 25"));
        assert_eq!(after(b"vvv"), None);
    }

    #[test]
    fn audit_detects_a_wrong_total_and_invalid_accounts() {
        let holds = |values: [Option<&str>; 2]| {
            Audit::new(2, values.map(|value| value.map(str::as_bytes)).to_vec()).holds()
        };
        assert!(holds([Some("0"), Some("2000")]));
        assert!(!holds([Some("999"), Some("1000")]));
        assert!(!holds([Some("-1"), Some("2001")]));
        assert!(!holds([None, Some("2000")]));
    }
}
