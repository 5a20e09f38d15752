//! `LCS`: finds the longest common subsequence of two strings. It fills the standard
//! dynamic-programming table (Cormen et al., section 15.4) and backtracks through it.

use super::argv::integer;
use super::call::{Call, reserve};
use super::codes;
use super::command::{
    CommandGroup, Doc, PLAIN, READONLY, RETURNS_VALUES, SCANS_VALUES, Spec, Split, data,
};
use super::error::{CommandResult, SYNTAX};
use super::key_spec::Keys;
use quorate_store::value::ValueType;

/// The maximum number of cells in the dynamic-programming table, which limits the product of the
/// two strings' lengths. A full table takes 128 MiB and about 0.1 s to compute.
const CELLS_MAX: usize = 32 << 20;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "lcs", arity: -3, flags: READONLY | RETURNS_VALUES | SCANS_VALUES, keys: Keys { first: 1, last: 2, step: 1 }, run: data(codes::LCS, lcs, Split::Gather),
        doc: Doc { group: CommandGroup::Type(ValueType::String), since: "7.0.0", complexity: "O(N*M), where N and M are the lengths of the strings",
            summary: "Finds the longest common subsequence of two strings.",
            syntax: "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]" },
        scan_cost: |_, bytes| (bytes() / 2).saturating_pow(2), ..PLAIN },
];

/// The options of `LCS`.
#[derive(Default)]
struct LcsOptions {
    length: bool,
    matches: bool,
    match_lengths: bool,
    match_length_min: i64,
}

fn options(call: &Call<'_>) -> CommandResult<LcsOptions> {
    let args = call.args;
    let mut options = LcsOptions::default();
    let mut at = 2;
    while at < args.len() {
        let is = |name: &[u8]| args.get(at).eq_ignore_ascii_case(name);
        match () {
            () if is(b"idx") => options.matches = true,
            () if is(b"len") => options.length = true,
            () if is(b"withmatchlen") => options.match_lengths = true,
            () if is(b"minmatchlen") && at + 1 < args.len() => {
                let min = integer(args.get(at + 1))?;
                options.match_length_min = min.max(0);
                at += 1;
            }
            () => return Err(SYNTAX),
        }
        at += 1;
    }
    if options.matches && options.length {
        return Err("ERR If you want both the length and indexes, please just use IDX.".into());
    }
    Ok(options)
}

/// The length of the longest common subsequence for every pair of prefixes.
struct Lengths {
    cells: Vec<u32>,
    columns: usize,
}

impl Lengths {
    fn new(a: &[u8], b: &[u8]) -> Lengths {
        let columns = b.len() + 1;
        let mut cells = vec![0; (a.len() + 1) * columns];
        for (i, byte) in a.iter().enumerate() {
            let (above, row) = cells[i * columns..].split_at_mut(columns);
            for (j, other) in b.iter().enumerate() {
                row[j + 1] = if byte == other { above[j] + 1 } else { above[j + 1].max(row[j]) };
            }
        }
        Lengths { cells, columns }
    }

    fn at(&self, i: usize, j: usize) -> u32 {
        self.cells[i * self.columns + j]
    }
}

/// A contiguous run of common bytes: its start offset in each string, and its length.
struct Match {
    a: usize,
    b: usize,
    length: usize,
}

fn lcs(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let mut strings = [Vec::new(), Vec::new()];
    for (index, string) in strings.iter_mut().enumerate() {
        let hash = call.hash_of(index);
        if let Some(item) = call.tables.get(call.table, hash, args.get(index)) {
            let value = item
                .value()
                .string()
                .map_err(|_| "ERR The specified keys must contain string values")?;
            reserve(value.len())?;
            string.extend_from_slice(value);
        }
    }
    // Redis checks the key types before the options.
    let options = options(call)?;
    let [a, b] = &strings;
    if (a.len() + 1).saturating_mul(b.len() + 1) > CELLS_MAX {
        let (a, b) = (a.len(), b.len());
        return Err(format!(
            "ERR Insufficient memory for LCS of {a} and {b} bytes: the product of the lengths \
             must be less than about 33 million"
        )
        .into());
    }
    reserve((a.len() + 1) * (b.len() + 1) * size_of::<u32>())?;
    let lengths = Lengths::new(a, b);
    let length = lengths.at(a.len(), b.len());
    if options.length {
        call.reply.int(i64::from(length));
        return Ok(());
    }
    let (common, matches) = backtrack(a, b, &lengths);
    if !options.matches {
        call.reply.bulk(&common);
        return Ok(());
    }
    let min = options.match_length_min as usize;
    let shown: Vec<Match> = matches.into_iter().filter(|found| found.length >= min).collect();
    let reply = &mut call.reply;
    reply.map(2);
    reply.bulk(b"matches");
    reply.array(shown.len());
    for Match { a, b, length } in shown {
        reply.array(2 + usize::from(options.match_lengths));
        for start in [a, b] {
            reply.array(2);
            reply.count(start);
            reply.count(start + length - 1);
        }
        if options.match_lengths {
            reply.count(length);
        }
    }
    reply.bulk(b"len");
    reply.int(i64::from(length));
    Ok(())
}

/// Backtracks through the table. Returns the subsequence and its contiguous runs, last run first.
fn backtrack(a: &[u8], b: &[u8], lengths: &Lengths) -> (Vec<u8>, Vec<Match>) {
    let (mut i, mut j) = (a.len(), b.len());
    let mut common = Vec::new();
    let mut matches: Vec<Match> = Vec::new();
    let mut within = false;
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            (i, j) = (i - 1, j - 1);
            common.push(a[i]);
            match matches.last_mut() {
                Some(last) if within => *last = Match { a: i, b: j, length: last.length + 1 },
                _ => matches.push(Match { a: i, b: j, length: 1 }),
            }
            within = true;
        } else {
            within = false;
            match lengths.at(i - 1, j) > lengths.at(i, j - 1) {
                true => i -= 1,
                false => j -= 1,
            }
        }
    }
    common.reverse();
    (common, matches)
}
