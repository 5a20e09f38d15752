//! The RESP commands of one [`Operation`], whose writes may depend on the replies to its reads.
//!
//! | Operation | First round trip | Second round trip |
//! | --- | --- | --- |
//! | Read | `GET` | |
//! | Update, insert | `SET` | |
//! | Read-modify-write | `GET` | `SET` |
//! | Transfer | `UNWATCH`, `WATCH`, `MGET` | `MULTI`, `SET`, `SET`, `EXEC` |
//!
//! A transfer moves money between two accounts. `UNWATCH` removes the watches that a failed
//! transfer left on the connection. A transfer whose `EXEC` returns nil starts again, and fails
//! after 100 such conflicts.

use quorate_resp::encode_request;

use super::operations::{CONFLICTS_MAX, Operation, modified, transferred};
use super::replies::strings;
use super::requests::Workload;

/// An operation in progress.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) operation: Operation,
    /// Whether the current round trip writes.
    pub(crate) is_writing: bool,
    pub(crate) conflicts: u32,
}

/// The next step of an operation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send the encoded commands, and wait for this many replies.
    Send(u32),
    Done,
    /// The operation has ended, because a key is missing.
    Missed,
    /// The transfer has ended after [`CONFLICTS_MAX`] conflicts.
    Starved,
}

impl Exchange {
    pub(crate) fn new(operation: Operation) -> Self {
        Self { operation, is_writing: false, conflicts: 0 }
    }

    /// Appends the commands of the first round trip to `out`, and returns their number.
    pub(crate) fn begin(&mut self, workload: &Workload, out: &mut Vec<u8>) -> u32 {
        self.is_writing = matches!(self.operation, Operation::Update(_) | Operation::Insert(_));
        match self.operation {
            Operation::Read(key) | Operation::ReadModifyWrite(key) => {
                encode(&[&[b"GET", &workload.key(key)]], out)
            }
            Operation::Update(key) | Operation::Insert(key) => {
                encode(&[&[b"SET", &workload.key(key), &workload.value()]], out)
            }
            Operation::Transfer { accounts, .. } => {
                let [payer, payee] = accounts.map(|account| workload.key(account));
                let read: &[&[u8]] = &[b"MGET", &payer, &payee];
                encode(&[&[b"UNWATCH"], &[b"WATCH", &payer, &payee], read], out)
            }
        }
    }

    /// Takes the replies of a round trip, none of which is an error. Appends the commands of the
    /// next round trip to `out`, if there is one.
    pub(crate) fn advance(
        &mut self,
        replies: &[u8],
        workload: &Workload,
        out: &mut Vec<u8>,
    ) -> Step {
        match (self.operation, self.is_writing, strings(replies).as_slice()) {
            (Operation::Transfer { .. }, true, [None]) => {
                self.conflicts += 1;
                if self.conflicts == CONFLICTS_MAX {
                    return Step::Starved;
                }
                Step::Send(self.begin(workload, out))
            }
            (_, true, _) | (Operation::Read(_), _, [Some(_)]) => Step::Done,
            (Operation::ReadModifyWrite(key), _, [Some(value)]) => {
                self.is_writing = true;
                Step::Send(encode(&[&[b"SET", &workload.key(key), &modified(value)]], out))
            }
            (Operation::Transfer { accounts, amount }, _, balances) => {
                let Some([left, received]) = transferred(balances, amount) else {
                    return Step::Missed;
                };
                self.is_writing = true;
                let [payer, payee] = accounts.map(|account| workload.key(account));
                let debit: &[&[u8]] = &[b"SET", &payer, left.as_bytes()];
                let credit: &[&[u8]] = &[b"SET", &payee, received.as_bytes()];
                Step::Send(encode(&[&[b"MULTI"], debit, credit, &[b"EXEC"]], out))
            }
            _ => Step::Missed,
        }
    }
}

fn encode(commands: &[&[&[u8]]], out: &mut Vec<u8>) -> u32 {
    commands.iter().for_each(|command| encode_request(command, out));
    commands.len() as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::Preset;

    /// Returns the words that the exchange sends for these replies, or its last step. Spaces in
    /// `replies` stand for line ends.
    fn advance(exchange: &mut Exchange, preset: Preset, replies: &str) -> String {
        let (workload, mut out) = (crate::tests::preset(preset, 10), Vec::new());
        let step = exchange.advance(replies.replace(' ', "\r\n").as_bytes(), &workload, &mut out);
        let words = strings(&out).into_iter().flatten().map(String::from_utf8_lossy);
        format!("{step:?} {}", words.collect::<Vec<_>>().join(" ")).replace("00000000000", "")
    }

    #[test]
    fn read_modify_write_stores_a_function_of_the_value_read() {
        let mut exchange = Exchange::new(Operation::ReadModifyWrite(7));
        assert_eq!(advance(&mut exchange, Preset::F, "$-1 "), "Missed ");
        assert_eq!(advance(&mut exchange, Preset::F, "$3 abc "), "Send(1) SET key:7 bbc");
        assert_eq!(advance(&mut exchange, Preset::F, "+OK "), "Done ");
    }

    #[test]
    fn transfer_reads_again_after_a_conflict() {
        let mut exchange = Exchange::new(Operation::Transfer { accounts: [1, 2], amount: 5 });
        let mut reply = |replies| advance(&mut exchange, Preset::Bank, replies);
        assert_eq!(reply("+OK +OK *2 $1 9 $1 0 "), "Send(4) MULTI SET acc:1 4 SET acc:2 5 EXEC");
        assert_eq!(
            reply("+OK +QUEUED +QUEUED *-1 "),
            "Send(3) UNWATCH WATCH acc:1 acc:2 MGET acc:1 acc:2"
        );
        assert_eq!(reply("+OK +OK *2 $1 7 $1 1 "), "Send(4) MULTI SET acc:1 2 SET acc:2 6 EXEC");
        assert_eq!(reply("+OK +QUEUED +QUEUED *2 +OK +OK "), "Done ");
        assert_eq!(exchange.conflicts, 1);
    }
}
