//! A generated request, and the commands that it consists of.

use crate::client::{Request, abbreviate, interpreter};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, OpHead};
use quorate_commands::Redis;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::spec::{self, Run, Spec, WRITE};
use quorate_resp::Value;
use quorate_store::tables::KeyHasher;
use quorate_testkit::rng::SeededRng;
use std::fmt;

/// A key with its table.
pub type Key = (u8, Vec<u8>);

/// The errors that commands return without any fault. The serial run must return the same ones.
#[rustfmt::skip]
const ERRORS: &[&str] = &[
    "ERR", "WRONGTYPE", "NOGROUP", "BUSYGROUP", "BUSYKEY", "INVALIDOBJ", "CONFLICT", "UNBLOCKED",
    // As in Redis, many errors of the JSON and Bloom commands have no code.
    "Err", "Existing key", "Nonscaling", "Bad ", "Unknown argument", "Invalid information", "EOF while",
    "expected ", "trailing ", "invalid ", "number out", "key must", "control character",
];

/// A data command with a valid number of arguments, and the table that is selected for it.
#[derive(Clone, Debug)]
pub struct Command {
    pub table: u8,
    pub spec: &'static Spec,
    /// The arguments, including the command's name.
    pub args: Vec<Vec<u8>>,
}

impl Command {
    /// Returns `None` unless `args` name a data command and satisfy its arity.
    pub fn new(table: u8, args: Vec<Vec<u8>>) -> Option<Command> {
        let spec = spec::find(args.iter().collect::<ArgvBuf>().argv())?;
        let is_valid = matches!(spec.run, Run::Data(_)) && spec.accepts_arity(args.len());
        is_valid.then_some(Command { table, spec, args })
    }

    /// Returns a batch whose only operation is this command.
    pub fn batch(&self) -> Batch {
        let with_hash = |hash| {
            let head = OpHead::without_keys(self.spec.data().unwrap().code, PartitionId(0));
            let head = OpHead { table: TableIndex::new(self.table).unwrap(), hash, ..head };
            let mut batch = Batch::new();
            batch.push(head, self.args[1..].iter().map(Vec::as_slice));
            batch
        };
        let mut hash = None;
        Redis::keys(&with_hash(0).op(0), &mut |_, key| {
            hash.get_or_insert(KeyHasher::unseeded().hash(key));
        });
        with_hash(hash.unwrap_or(0))
    }

    /// Returns the keys among the arguments.
    pub fn keys(&self) -> Vec<Key> {
        let mut keys = Vec::new();
        Redis::keys(&self.batch().op(0), &mut |table, key| keys.push((table.into(), key.to_vec())));
        keys
    }

    /// Returns the two tables of a valid `SWAPDB`.
    pub fn swapped_tables(&self) -> Option<[u8; 2]> {
        quorate_commands::swapped_tables(&self.batch().op(0)).map(|tables| tables.map(u8::from))
    }

    /// Returns the selected table, and any others that the arguments name.
    pub fn tables(&self) -> Vec<u8> {
        let of_keys = self.keys().into_iter().map(|(table, _)| table);
        of_keys.chain(self.swapped_tables().into_iter().flatten()).chain([self.table]).collect()
    }

    /// Returns the position of the first argument that equals `word`, ignoring case.
    pub fn position(&self, word: &str) -> Option<usize> {
        self.args.iter().position(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Returns the position of an `XADD`'s ID if that is `*`. A key or value may be `*` too.
    pub fn generated_id(&self) -> Option<usize> {
        let mut at = (self.spec.name == "xadd").then_some(2)?;
        loop {
            at += match &self.args.get(at)?.to_ascii_uppercase()[..] {
                b"*" => return Some(at),
                b"NOMKSTREAM" | b"KEEPREF" | b"DELREF" | b"ACKED" => 1,
                b"MAXLEN" | b"MINID" if matches!(&self.args.get(at + 1)?[..], b"=" | b"~") => 3,
                b"MAXLEN" | b"MINID" | b"LIMIT" | b"IDMPAUTO" => 2,
                b"IDMP" => 3,
                _ => return None,
            };
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table {}:", self.table)?;
        self.args.iter().take(24).try_for_each(|arg| write!(f, " \"{}\"", abbreviate(arg)))
    }
}

/// The way in which a client sends commands. Each form takes another path through a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    Alone,
    Transaction,
    /// A transaction after a `WATCH` of its first command's keys.
    Watched,
    Script,
    /// A transaction that also calls a script, so that the script engine runs all its commands.
    Scripted,
}

/// Commands that take effect at one instant.
#[derive(Clone, Debug)]
pub struct Program {
    pub form: Form,
    pub commands: Vec<Command>,
}

impl Program {
    pub fn writes(&self) -> bool {
        self.commands.iter().any(|command| command.spec.has(WRITE))
    }

    /// Returns whether a `SELECT` precedes the command with this index inside the program.
    fn selects_before(&self, at: usize) -> bool {
        at > 0 && self.commands[at].table != self.commands[at - 1].table
    }

    /// Returns a pipeline whose last request runs the program.
    pub fn requests(&self, rng: &mut SeededRng) -> Vec<Request> {
        let select = |table: u8| vec![b"SELECT".to_vec(), table.to_string().into_bytes()];
        let mut body = Vec::new();
        for (at, command) in self.commands.iter().enumerate() {
            body.extend(self.selects_before(at).then(|| select(command.table)));
            body.push(command.args.clone());
        }
        let first = &self.commands[0];
        let names = |command: &Command| command.keys().into_iter().map(|(_, name)| name);
        let mut requests = vec![Request::of(select(first.table))];
        if self.form == Form::Watched && names(first).next().is_some() {
            requests.push(Request::of([b"WATCH".to_vec()].into_iter().chain(names(first))));
        }
        requests.push(match self.form {
            Form::Alone => Request::of(body.remove(0)),
            Form::Script => {
                let declared: Vec<_> =
                    self.commands.iter().flat_map(names).filter(|_| rng.one_in(2)).collect();
                let head = ["EVAL", &interpreter("pcall", rng), &declared.len().to_string()]
                    .map(Vec::from);
                let counted = body
                    .into_iter()
                    .flat_map(|args| [args.len().to_string().into_bytes()].into_iter().chain(args));
                Request::of(head.into_iter().chain(declared).chain(counted))
            }
            Form::Transaction | Form::Watched | Form::Scripted => {
                let script = (self.form == Form::Scripted).then(|| Request::new("EVAL return 0"));
                Request::transaction(body.into_iter().map(Request::of).chain(script))
            }
        });
        requests.into_iter().map(|request| request.allowing(ERRORS)).collect()
    }

    /// Divides the program's reply into one for each command. Returns `None` if some are missing.
    pub fn replies<'a>(&self, reply: &'a Value) -> Option<Vec<&'a Value>> {
        let mut all = match (self.form, reply) {
            (Form::Alone, _) => return Some(vec![reply]),
            (_, Value::Array(all)) => all.iter(),
            _ => return None,
        };
        (0..self.commands.len()).map(|at| all.nth(self.selects_before(at).into())).collect()
    }
}
