//! HyperLogLog sketches, which estimate the number of distinct elements with a standard error of
//! 0.81%, in up to about 12 KiB.
//!
//! An element's hash selects one of 16,384 *registers*. The element's *rank* is the position of the
//! lowest set bit in the rest of the hash. Each register stores the highest rank that it has seen,
//! and the distribution of ranks yields the estimate. The union of sketches is their register-wise
//! maximum.
//!
//! See Flajolet et al., *HyperLogLog: the analysis of a near-optimal cardinality estimation
//! algorithm* (2007). The estimator is from Ertl, *New cardinality estimation algorithms for
//! HyperLogLog sketches* (2017), <https://arxiv.org/abs/1702.01284>.
//!
//! A sketch is a string that clients can read and write, so it uses Redis's layout:
//!
//! ```text
//! "HYLL"  encoding  0 0 0  cached count: 8 bytes, little-endian  registers
//! ```
//!
//! The cached count is stale if its highest bit is set. Redis refreshes it in `PFCOUNT`. Here
//! `PFCOUNT` is read-only and leaves it unchanged.
//!
//! The **dense** encoding (0) packs 6 bits per register, starting at the least significant bit of
//! each byte. The **sparse** encoding (1) is a sequence of runs of registers with equal rank:
//!
//! ```text
//! 00nnnnnn             n + 1 empty registers
//! 01nnnnnn nnnnnnnn    n + 1 empty registers, high bits of n first
//! 1rrrrrnn             n + 1 registers of rank r + 1
//! ```
//!
//! Runs are merged, and sketches become dense, by the same rules as in Redis. The same elements in
//! the same order therefore produce the same register bytes.

/// The number of registers in a sketch.
pub(crate) const REGISTERS: usize = 1 << REGISTER_BITS;

/// The number of hash bits that select the register.
const REGISTER_BITS: u32 = 14;

/// The number of hash bits that determine the rank. The maximum rank is `RANK_BITS + 1`.
const RANK_BITS: usize = 64 - REGISTER_BITS as usize;

/// The size in bytes of the header that precedes the registers.
const HEADER_BYTES: usize = 16;

/// The size in bytes of a dense sketch.
pub(crate) const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;

const MAGIC: &[u8] = b"HYLL";

/// The offset of the encoding byte.
const FORM_AT: usize = 4;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// The offset of the cached count.
const COUNT_AT: usize = 8;
/// The offset of the byte whose highest bit marks the cached count as stale.
const STALE_AT: usize = 15;
const STALE: u8 = 0x80;

/// The highest rank that the sparse encoding can represent.
const SPARSE_RANK_MAX: u8 = 32;
/// The maximum number of registers in a non-empty run, and in a one-byte empty run.
const RANKED_RUN_MAX: usize = 4;
const EMPTY_RUN_MAX: usize = 64;

/// The error for a string that is not a sketch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidSketch;

/// The error for a sketch that has a valid header but malformed registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Corrupted;

/// A borrowed sketch. Only its header and length have been validated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sketch<'a> {
    bytes: &'a [u8],
}

/// The outcome of trying to increase the rank in one register of a sparse sketch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RaiseOutcome {
    /// The register already had this rank or a higher one.
    No,
    Yes,
    /// The rank or the resulting size exceeds the limits of the sparse encoding. The register is
    /// unchanged, and the caller must convert the sketch to the dense encoding.
    NeedsDense,
}

impl<'a> Sketch<'a> {
    /// Interprets a string as a sketch.
    ///
    /// # Errors
    ///
    /// Fails if the header or the length is invalid.
    pub(crate) fn read(bytes: &'a [u8]) -> Result<Sketch<'a>, InvalidSketch> {
        let is_valid = bytes.starts_with(MAGIC)
            && match bytes.get(FORM_AT) {
                Some(&DENSE) => bytes.len() == DENSE_BYTES,
                Some(&SPARSE) => bytes.len() >= HEADER_BYTES,
                _ => false,
            };
        if is_valid { Ok(Sketch { bytes }) } else { Err(InvalidSketch) }
    }

    /// Returns whether the sketch uses the dense encoding.
    pub(crate) fn is_dense(self) -> bool {
        self.bytes.get(FORM_AT) == Some(&DENSE)
    }

    /// Returns whether adding `element` would change the sketch.
    ///
    /// # Errors
    ///
    /// Fails if the runs up to the element's register are malformed.
    pub(crate) fn changes(self, element: &[u8]) -> Result<bool, Corrupted> {
        let (register, rank) = register_and_rank(element);
        if self.is_dense() {
            return Ok(rank > rank_at(&self.bytes[HEADER_BYTES..], register));
        }
        let RunFound { run, .. } = find_run(self.bytes, RunPosition::FIRST, register)?;
        Ok(rank > run.rank)
    }

    /// Returns the estimated number of distinct elements, using the cached count unless it is
    /// stale.
    ///
    /// # Errors
    ///
    /// Fails if the registers are malformed.
    pub(crate) fn count(self) -> Result<i64, Corrupted> {
        let stale = self.bytes.get(STALE_AT).is_none_or(|byte| byte & STALE != 0);
        let count = self.bytes.get(COUNT_AT..).and_then(<[u8]>::first_chunk);
        if let Some(count) = count.filter(|_| !stale) {
            return Ok(i64::from_le_bytes(*count));
        }
        if self.is_dense() {
            let mut registers = [0; REGISTERS];
            unpack(&self.bytes[HEADER_BYTES..], &mut registers);
            return Ok(estimate(&registers));
        }
        let mut histogram = Histogram::default();
        self.each_run(|_, run| {
            histogram.registers[usize::from(run.rank & 0x3f)] += run.registers as u32;
        })?;
        Ok(histogram.estimate())
    }

    /// Merges this sketch into `registers` by taking the maximum of each register.
    ///
    /// # Errors
    ///
    /// Fails if the sketch is malformed. `registers` may then be partly updated.
    pub(crate) fn merge_into(self, registers: &mut [u8; REGISTERS]) -> Result<(), Corrupted> {
        if self.is_dense() {
            let mut others = [0; REGISTERS];
            unpack(&self.bytes[HEADER_BYTES..], &mut others);
            registers
                .iter_mut()
                .zip(&others)
                .for_each(|(rank, other)| *rank = u8::max(*rank, *other));
            return Ok(());
        }
        self.each_run(|first, run| {
            if run.rank > 0 {
                for register in first..first + run.registers {
                    registers[register] = run.rank.max(registers[register]);
                }
            }
        })
    }

    /// Formats the runs of a sparse sketch for `PFDEBUG DECODE`. Each run shows a letter for its
    /// kind, its rank if it has one, and its length. Returns `None` for a dense sketch.
    pub(crate) fn runs_as_text(self) -> Option<String> {
        if self.is_dense() {
            return None;
        }
        let mut runs = Vec::new();
        let mut at = HEADER_BYTES;
        while let Some(run) = run_at(self.bytes, at) {
            runs.push(match (run.rank, run.bytes) {
                (0, 1) => format!("z:{}", run.registers),
                (0, _) => format!("Z:{}", run.registers),
                (rank, _) => format!("v:{rank},{}", run.registers),
            });
            at += run.bytes;
        }
        Some(runs.join(" "))
    }

    /// Visits each run of a sparse sketch, with the index of its first register.
    fn each_run(self, mut visit: impl FnMut(usize, SparseRun)) -> Result<(), Corrupted> {
        let (mut at, mut first) = (HEADER_BYTES, 0);
        while at < self.bytes.len() {
            let run = run_at(self.bytes, at).ok_or(Corrupted)?;
            if first + run.registers > REGISTERS {
                return Err(Corrupted);
            }
            visit(first, run);
            at += run.bytes;
            first += run.registers;
        }
        if first == REGISTERS { Ok(()) } else { Err(Corrupted) }
    }
}

/// Adds elements to a dense sketch in place. Returns whether the sketch changed.
pub(crate) fn add_to_dense<'e>(
    sketch: &mut [u8],
    elements: impl Iterator<Item = &'e [u8]>,
) -> bool {
    let mut changed = false;
    let Some((header, registers)) = sketch.split_at_mut_checked(HEADER_BYTES) else { return false };
    for element in elements {
        let (register, rank) = register_and_rank(element);
        if rank > rank_at(registers, register) {
            set_rank(registers, register, rank);
            changed = true;
        }
    }
    if changed {
        header[STALE_AT] |= STALE;
    }
    changed
}

/// Estimates the number of distinct elements from unpacked registers.
fn estimate(registers: &[u8; REGISTERS]) -> i64 {
    Histogram::of(registers).estimate()
}

/// Implements `PFSELFTEST`: adds 1,000 elements to a sparse and a dense sketch, and checks that
/// both give the same accurate estimate.
///
/// # Errors
///
/// Returns a description of the failed check.
pub(crate) fn self_test(sparse_max: usize) -> Result<(), &'static str> {
    const ELEMENTS: i64 = 1000;
    let (mut sparse, mut dense) = (SketchBuf::new(), SketchBuf::new());
    dense.make_dense().map_err(|Corrupted| "an empty sketch is corrupted")?;
    for element in 0..ELEMENTS {
        let element = element.to_le_bytes();
        let added = [&mut sparse, &mut dense].map(|sketch| sketch.add(&element, sparse_max));
        if added[0].is_err() || added[0] != added[1] {
            return Err("an element changes one form only");
        }
    }
    let counts = [&sparse, &dense].map(|sketch| sketch.borrow().count());
    match counts {
        [Ok(count), Ok(other)] if count != other => Err("dense/sparse disagree"),
        // Six times the standard error, 1.04 / sqrt(REGISTERS).
        [Ok(count), Ok(_)] if count.abs_diff(ELEMENTS) <= ELEMENTS as u64 / 20 => Ok(()),
        _ => Err("Too big error"),
    }
}

/// An owned sketch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SketchBuf {
    bytes: Vec<u8>,
}

impl Default for SketchBuf {
    fn default() -> SketchBuf {
        SketchBuf::new()
    }
}

impl SketchBuf {
    /// Creates an empty sketch.
    pub(crate) fn new() -> SketchBuf {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[..MAGIC.len()].copy_from_slice(MAGIC);
        bytes[FORM_AT] = SPARSE;
        let mut runs = RunBuffer::default();
        runs.push(0, REGISTERS);
        bytes.extend_from_slice(runs.bytes());
        SketchBuf { bytes }
    }

    /// Creates an empty sketch in the dense encoding, without a cached count.
    pub(crate) fn new_dense() -> SketchBuf {
        let mut bytes = vec![0; DENSE_BYTES];
        bytes[..MAGIC.len()].copy_from_slice(MAGIC);
        (bytes[FORM_AT], bytes[STALE_AT]) = (DENSE, STALE);
        SketchBuf { bytes }
    }

    /// Creates an owned copy of `sketch`.
    pub(crate) fn copy_of(sketch: Sketch<'_>) -> SketchBuf {
        // Reserve extra space, because most insertions grow a sparse sketch by a few bytes.
        let mut bytes = Vec::with_capacity(sketch.bytes.len() + 16);
        bytes.extend_from_slice(sketch.bytes);
        SketchBuf { bytes }
    }

    /// Returns the encoded sketch.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns a borrowed view of the sketch.
    pub(crate) fn borrow(&self) -> Sketch<'_> {
        Sketch { bytes: &self.bytes }
    }

    /// Marks the cached count as stale.
    pub(crate) fn mark_stale(&mut self) {
        self.bytes[STALE_AT] |= STALE;
    }

    /// Adds an element and returns whether the sketch changed. A sparse sketch becomes dense
    /// instead of growing beyond `sparse_max` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the registers are malformed.
    pub(crate) fn add(&mut self, element: &[u8], sparse_max: usize) -> Result<bool, Corrupted> {
        if !self.borrow().is_dense() {
            let (register, rank) = register_and_rank(element);
            let mut from = RunPosition::FIRST;
            match self.raise_sparse(&mut from, register, rank, sparse_max)? {
                RaiseOutcome::No => return Ok(false),
                RaiseOutcome::Yes => return Ok(true),
                RaiseOutcome::NeedsDense => self.make_dense()?,
            }
        }
        Ok(add_to_dense(&mut self.bytes, std::iter::once(element)))
    }

    /// Converts the sketch to the dense encoding.
    ///
    /// # Errors
    ///
    /// Fails if the registers are malformed.
    pub(crate) fn make_dense(&mut self) -> Result<(), Corrupted> {
        if self.borrow().is_dense() {
            return Ok(());
        }
        let mut dense = SketchBuf::new_dense();
        dense.raise_dense(self.borrow())?;
        self.set_dense(&dense);
        Ok(())
    }

    /// Replaces the sketch's encoding and registers with those of a dense sketch.
    pub(crate) fn set_dense(&mut self, dense: &SketchBuf) {
        self.bytes.truncate(HEADER_BYTES);
        self.bytes[FORM_AT] = DENSE;
        self.bytes.extend_from_slice(&dense.bytes[HEADER_BYTES..]);
    }

    /// Raises each register of this sketch, which must be dense, to that of `other`.
    ///
    /// # Errors
    ///
    /// Fails if `other` is malformed. This sketch may then be partly updated.
    pub(crate) fn raise_dense(&mut self, other: Sketch<'_>) -> Result<(), Corrupted> {
        let packed = &mut self.bytes[HEADER_BYTES..];
        if other.is_dense() {
            raise_packed(packed, &other.bytes[HEADER_BYTES..]);
            return Ok(());
        }
        other.each_run(|first, run| {
            for register in (first..first + run.registers).take_while(|_| run.rank > 0) {
                set_rank(packed, register, run.rank.max(rank_at(packed, register)));
            }
        })
    }

    /// Raises the sketch's registers to those of `union`, for `PFMERGE`. That must be a dense sketch that
    /// includes this one.
    ///
    /// # Errors
    ///
    /// Fails if the sketch's registers are malformed.
    pub(crate) fn merge(&mut self, union: &SketchBuf, sparse_max: usize) -> Result<(), Corrupted> {
        self.mark_stale();
        let (packed, mut from) = (&union.bytes[HEADER_BYTES..], RunPosition::FIRST);
        let groups =
            packed.as_chunks::<6>().0.iter().enumerate().filter(|(_, six)| **six != [0; 6]);
        for register in groups.flat_map(|(group, _)| 8 * group..8 * (group + 1)) {
            let rank = rank_at(packed, register);
            if self.borrow().is_dense()
                || rank > 0
                    && self.raise_sparse(&mut from, register, rank, sparse_max)?
                        == RaiseOutcome::NeedsDense
            {
                self.set_dense(union);
                break;
            }
        }
        Ok(())
    }

    /// Raises a register of a sparse sketch to `rank`.
    ///
    /// The search starts at the run `from`, which must be the first run or lie entirely before
    /// `register`. On return, `from` is a valid starting point for any later register.
    fn raise_sparse(
        &mut self,
        from: &mut RunPosition,
        register: usize,
        rank: u8,
        sparse_max: usize,
    ) -> Result<RaiseOutcome, Corrupted> {
        if rank > SPARSE_RANK_MAX {
            return Ok(RaiseOutcome::NeedsDense);
        }
        let bytes = &mut self.bytes;
        let RunFound { run, here, before, earlier } = find_run(bytes, *from, register)?;
        // Merging starts at the previous run, so only the run before that one is certain to be
        // unchanged.
        *from = earlier.unwrap_or(RunPosition::FIRST);
        if run.rank >= rank {
            return Ok(RaiseOutcome::No);
        }
        let mut runs = RunBuffer::default();
        runs.push(run.rank, register - here.first);
        runs.push(rank, 1);
        runs.push(run.rank, here.first + run.registers - register - 1);
        let grown = bytes.len() + runs.len - run.bytes;
        if runs.len > run.bytes && grown > sparse_max {
            return Ok(RaiseOutcome::NeedsDense);
        }
        bytes.splice(here.at..here.at + run.bytes, runs.bytes().iter().copied());
        join_runs(bytes, before.map_or(HEADER_BYTES, |run| run.at));
        bytes[STALE_AT] |= STALE;
        Ok(RaiseOutcome::Yes)
    }
}

/// A run of consecutive registers with equal rank in the sparse encoding.
#[derive(Clone, Copy, Debug)]
struct SparseRun {
    /// The rank, or 0 for empty registers.
    rank: u8,
    registers: usize,
    /// The encoded size of the run: 1 or 2 bytes.
    bytes: usize,
}

/// The byte offset of a run and the index of its first register.
#[derive(Clone, Copy, Debug)]
struct RunPosition {
    at: usize,
    first: usize,
}

impl RunPosition {
    const FIRST: RunPosition = RunPosition { at: HEADER_BYTES, first: 0 };

    /// Returns the position after `run`, which starts at this position.
    fn after(self, run: SparseRun) -> RunPosition {
        RunPosition { at: self.at + run.bytes, first: self.first + run.registers }
    }
}

/// Decodes the run at byte offset `at`. Returns `None` at the end of the sketch or if the run is
/// truncated.
///
/// Whether a run has a rank is unpredictable, so that case is decoded without a branch. Whether it
/// takes two bytes is predictable, so a branch lets the processor continue the search
/// speculatively.
#[inline]
fn run_at(sketch: &[u8], at: usize) -> Option<SparseRun> {
    let byte = *sketch.get(at)?;
    if byte >> 6 == 1 {
        let low = *sketch.get(at + 1)?;
        let more = usize::from(byte & 0x3f) << 8 | usize::from(low);
        return Some(SparseRun { rank: 0, registers: more + 1, bytes: 2 });
    }
    let ranked = byte >> 7;
    let rank = ((byte >> 2 & 0x1f) + 1) & ranked.wrapping_neg();
    let more = byte & (0x3f >> (4 * ranked));
    Some(SparseRun { rank, registers: usize::from(more) + 1, bytes: 1 })
}

/// The run that contains a register, with its position.
struct RunFound {
    run: SparseRun,
    here: RunPosition,
    /// The positions of the previous run and of the run before it, if the search visited them.
    before: Option<RunPosition>,
    earlier: Option<RunPosition>,
}

/// Finds the run that contains `register`. The search starts at `from`, which must not be past that
/// run.
fn find_run(sketch: &[u8], from: RunPosition, register: usize) -> Result<RunFound, Corrupted> {
    let mut here = skip_runs(sketch, from, register);
    let (mut before, mut earlier) = (None, None);
    loop {
        let run = run_at(sketch, here.at).ok_or(Corrupted)?;
        if register < here.first + run.registers {
            return Ok(RunFound { run, here, before, earlier });
        }
        earlier = before.replace(here);
        here = here.after(run);
    }
}

/// Speeds up `find_run` by skipping ahead eight runs at a time. Returns a position at least eight
/// runs before the run that contains `register`, or `from` if that run is closer.
fn skip_runs(sketch: &[u8], from: RunPosition, register: usize) -> RunPosition {
    let (mut last, mut here) = (from, from);
    while let Some(next) = skip_eight_runs(sketch, here).filter(|next| next.first <= register) {
        (last, here) = (here, next);
    }
    last
}

/// Returns the position after the next eight runs. If each takes one byte, which is usual unless
/// the sketch is nearly empty, they are decoded together as one `u64`.
#[inline]
fn skip_eight_runs(sketch: &[u8], mut here: RunPosition) -> Option<RunPosition> {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let runs = u64::from_le_bytes(*sketch.get(here.at..)?.first_chunk()?);
    let (ranked, high) = (runs >> 7 & ONES, runs >> 6 & ONES);
    if high & !ranked != 0 {
        for _ in 0..8 {
            here = here.after(run_at(sketch, here.at)?);
        }
        return Some(here);
    }
    // Extract each run's length minus one: six bits for an empty run, two bits for a run with a
    // rank.
    let more = runs & (ONES * 0x3f - ranked * 0x3c);
    let pairs = (more & 0x00ff_00ff_00ff_00ff) + (more >> 8 & 0x00ff_00ff_00ff_00ff);
    let registers = 8 + (pairs.wrapping_mul(0x0001_0001_0001_0001) >> 48) as usize;
    Some(RunPosition { at: here.at + 8, first: here.first + registers })
}

/// A buffer for up to three encoded runs, which replace a run when one of its registers is raised.
#[derive(Default)]
struct RunBuffer {
    bytes: [u8; 5],
    len: usize,
}

impl RunBuffer {
    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Appends a run unless `registers` is 0. A run with a non-zero rank must not exceed
    /// [`RANKED_RUN_MAX`] registers.
    fn push(&mut self, rank: u8, registers: usize) {
        let Some(more) = registers.checked_sub(1) else { return };
        if rank == 0 && registers > EMPTY_RUN_MAX {
            self.bytes[self.len] = 0x40 | (more >> 8) as u8;
            self.len += 1;
        }
        self.bytes[self.len] = match rank {
            0 => more as u8,
            _ => 0x80 | (rank - 1) << 2 | more as u8,
        };
        self.len += 1;
    }
}

/// The number of runs that are examined for merging after a change, starting at the run before the
/// change.
const JOINED_RUNS_MAX: usize = 5;

/// Merges adjacent runs of equal non-zero rank, starting at byte offset `at`, if the result fits in
/// one run.
fn join_runs(sketch: &mut Vec<u8>, mut at: usize) {
    for _ in 0..JOINED_RUNS_MAX {
        let Some(run) = run_at(sketch, at) else { return };
        let next = run_at(sketch, at + run.bytes);
        let same = next.filter(|next| run.rank > 0 && next.rank == run.rank);
        match same.map(|next| run.registers + next.registers) {
            Some(registers @ ..=RANKED_RUN_MAX) => {
                sketch.remove(at);
                sketch[at] = sketch[at] & !3 | (registers - 1) as u8;
            }
            _ => at += run.bytes,
        }
    }
}

/// Returns the register index and the rank of an element.
fn register_and_rank(element: &[u8]) -> (usize, u8) {
    let hash = quorate_store::murmur::murmur(element, 0xadc8_3b19);
    let rest = hash >> REGISTER_BITS | 1 << RANK_BITS;
    (hash as usize % REGISTERS, rest.trailing_zeros() as u8 + 1)
}

/// Reads a register of a dense sketch. Its six bits may span two bytes.
fn rank_at(packed: &[u8], register: usize) -> u8 {
    let (at, shift) = (register * 6 / 8, register * 6 % 8);
    let next = packed.get(at + 1).copied().unwrap_or(0);
    packed.get(at).map_or(0, |byte| (u16::from_le_bytes([*byte, next]) >> shift) as u8 & 0x3f)
}

fn set_rank(packed: &mut [u8], register: usize, rank: u8) {
    let (at, shift) = (register * 6 / 8, register * 6 % 8);
    let [low, high] = (u16::from(rank) << shift).to_le_bytes();
    let [low_mask, high_mask] = (0x3f_u16 << shift).to_le_bytes();
    if let Some(byte) = packed.get_mut(at) {
        *byte = *byte & !low_mask | low;
    }
    if let Some(byte) = packed.get_mut(at + 1) {
        *byte = *byte & !high_mask | high;
    }
}

/// Unpacks dense registers into one byte each.
fn unpack(packed: &[u8], registers: &mut [u8; REGISTERS]) {
    let (sixes, _) = packed.as_chunks::<6>();
    let (eights, _) = registers.as_chunks_mut::<8>();
    for (eight, &[a, b, c, d, e, f]) in eights.iter_mut().zip(sixes) {
        // Spread eight 6-bit values over eight bytes by separating halves, then quarters, then
        // eighths.
        let bits = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        let bits = bits & 0xff_ffff | (bits & 0xffff_ff00_0000) << 8;
        let bits = bits & 0xfff_0000_0fff | (bits & 0xff_f000_00ff_f000) << 4;
        let bits = bits & 0x003f_003f_003f_003f | (bits & 0x0fc0_0fc0_0fc0_0fc0) << 2;
        *eight = bits.to_le_bytes();
    }
}

/// Raises each packed register to its counterpart in `other`. Eight are compared at once, without unpacking them.
fn raise_packed(packed: &mut [u8], other: &[u8]) {
    // The highest bit of each register.
    const HIGH: u64 = 0x8208_2082_0820;
    let read = |&[a, b, c, d, e, f]: &[u8; 6]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
    for (six, others) in packed.as_chunks_mut().0.iter_mut().zip(other.as_chunks().0) {
        let (own, other) = (read(six), read(others));
        // The subtraction compares the lower five bits, which decide if the highest are equal.
        let keeps = (own & !other | !(own ^ other) & ((own | HIGH) - (other & !HIGH))) & HIGH;
        let mask = (keeps << 1) - (keeps >> 5);
        six.copy_from_slice(&(own & mask | other & !mask).to_le_bytes()[..6]);
    }
}

/// The number of registers with each rank.
struct Histogram {
    registers: [u32; 64],
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { registers: [0; 64] }
    }
}

impl Histogram {
    /// Builds the histogram of `registers`. Adjacent registers use separate counters, so that
    /// consecutive increments do not depend on each other.
    fn of(registers: &[u8; REGISTERS]) -> Histogram {
        let mut apart = [[0_u32; 64]; 4];
        let (fours, _) = registers.as_chunks::<4>();
        for four in fours {
            for (counts, rank) in apart.iter_mut().zip(four) {
                counts[usize::from(rank & 0x3f)] += 1;
            }
        }
        let mut histogram = Histogram::default();
        for (rank, registers) in histogram.registers.iter_mut().enumerate() {
            *registers = apart.iter().map(|counts| counts[rank]).sum();
        }
        histogram
    }

    /// Estimates the cardinality with Ertl's improved raw estimator (algorithm 6). The additions
    /// are in the same order as in Redis, because the order affects the last digits.
    fn estimate(&self) -> i64 {
        /// 1 / (2 ln 2)
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        let all = REGISTERS as f64;
        let of_rank = |rank: usize| f64::from(self.registers[rank]);
        let mut sum = all * tau((all - of_rank(RANK_BITS + 1)) / all);
        for rank in (1..=RANK_BITS).rev() {
            sum = (sum + of_rank(rank)) * 0.5;
        }
        sum += all * sigma(of_rank(0) / all);
        let estimate = (ALPHA * all * all / sum).round();
        // Only hand-crafted registers can overflow. Return `i64::MIN`, as Redis's C cast does.
        if estimate < i64::MAX as f64 { estimate as i64 } else { i64::MIN }
    }
}

/// Computes the correction for empty registers: `x + x^2 + 2 x^4 + 4 x^8 + ...`
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut factor, mut sum) = (1.0, x);
    loop {
        x *= x;
        let before = sum;
        sum += x * factor;
        factor += factor;
        if sum == before {
            return sum;
        }
    }
}

/// Computes the correction for registers with the maximum rank.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut factor, mut sum) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = sum;
        factor *= 0.5;
        sum -= (1.0 - x) * (1.0 - x) * factor;
        if sum == before {
            return sum / 3.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SPARSE_MAX: usize = 3000;

    fn counted(elements: std::ops::Range<u32>, sparse_max: usize) -> SketchBuf {
        let mut sketch = SketchBuf::new();
        sketch.mark_stale();
        for element in elements {
            sketch.add(format!("e{element}").as_bytes(), sparse_max).unwrap();
        }
        sketch
    }

    fn registers(sketch: &SketchBuf) -> [u8; REGISTERS] {
        let mut registers = [0; REGISTERS];
        sketch.borrow().merge_into(&mut registers).unwrap();
        registers
    }

    fn dense_of(registers: &[u8; REGISTERS]) -> SketchBuf {
        let mut dense = SketchBuf::new_dense();
        for (register, rank) in registers.iter().enumerate() {
            set_rank(&mut dense.bytes[HEADER_BYTES..], register, *rank);
        }
        dense
    }

    #[test]
    fn packed_registers_are_raised_for_every_pair_of_ranks_in_every_position() {
        for shift in 0..8 {
            let own: [u8; REGISTERS] = std::array::from_fn(|at| ((at + shift) % 64) as u8);
            let other: [u8; REGISTERS] = std::array::from_fn(|at| ((at + shift) / 64 % 64) as u8);
            let mut raised = dense_of(&own);
            raised.raise_dense(dense_of(&other).borrow()).unwrap();
            assert!(raised == dense_of(&std::array::from_fn(|at| own[at].max(other[at]))));
        }
    }

    /// The expected lengths, checksums and counts come from adding `e0`, `e1` and so on in
    /// redis-server 7.0.15.
    #[test]
    fn the_same_elements_make_the_same_bytes_as_in_redis() {
        for (elements, length, checksum, count) in [
            (0, 18, 0x1eabee9c, 0),
            (1, 21, 0x9424155a, 1),
            (2, 24, 0x15488a8d, 2),
            (10, 48, 0x6c5f7651, 10),
            (100, 285, 0x431dc335, 100),
            (1000, 1906, 0x977b9321, 1008),
            (1500, 2719, 0x88b9fb86, 1509),
            (3000, 12304, 0xce65441c, 2979),
            (10000, 12304, 0xc45e3725, 9973),
            (200000, 12304, 0x48a70977, 200859),
        ] {
            let sketch = counted(0..elements, SPARSE_MAX);
            let bytes = sketch.bytes();
            let made = (bytes.len(), crc32fast::hash(bytes), sketch.borrow().count());
            assert_eq!(made, (length, checksum, Ok(count)), "{elements} elements");
        }
    }

    #[test]
    fn a_count_is_taken_from_the_header_unless_it_is_out_of_date() {
        let mut sketch = counted(0..10, SPARSE_MAX);
        sketch.bytes[COUNT_AT..HEADER_BYTES].copy_from_slice(&77_i64.to_le_bytes());
        assert_eq!(sketch.borrow().count(), Ok(77));
        assert_eq!(sketch.add(b"e9", SPARSE_MAX), Ok(false));
        assert_eq!(sketch.borrow().count(), Ok(77));
        assert_eq!(sketch.add(b"e10", SPARSE_MAX), Ok(true));
        assert_eq!(sketch.borrow().count(), Ok(11));
    }

    #[test]
    fn union_contains_both_sketches() {
        // The cases are a sparse result, a result that outgrows the sparse encoding, and a dense
        // destination.
        for (one, other) in [(0..300, 200..500), (0..1200, 1000..2400), (0..5000, 4000..4500)] {
            let (mut merged, source) = (counted(one, SPARSE_MAX), counted(other, SPARSE_MAX));
            let mut both = registers(&source);
            merged.borrow().merge_into(&mut both).unwrap();
            merged.merge(&dense_of(&both), SPARSE_MAX).unwrap();
            assert_eq!(registers(&merged), both);
            assert_eq!(merged.borrow().count(), Ok(estimate(&both)));
        }
    }

    #[test]
    fn merge_equals_raising_each_register() {
        let (mut merged, source) = (counted(0..600, SPARSE_MAX), counted(500..1100, SPARSE_MAX));
        let mut one_by_one = merged.clone();
        let mut both = registers(&source);
        merged.borrow().merge_into(&mut both).unwrap();
        merged.merge(&dense_of(&both), SPARSE_MAX).unwrap();
        for (register, &rank) in both.iter().enumerate().filter(|(_, rank)| **rank > 0) {
            let mut from = RunPosition::FIRST;
            one_by_one.raise_sparse(&mut from, register, rank, SPARSE_MAX).unwrap();
        }
        assert!(!merged.borrow().is_dense());
        assert_eq!(merged, one_by_one);
    }

    #[test]
    fn sparse_and_dense_counts_agree() {
        assert_eq!(self_test(SPARSE_MAX), Ok(()));
        let (sparse, dense) = (counted(0..9000, usize::MAX), counted(0..9000, 0));
        assert!(!sparse.borrow().is_dense() && dense.borrow().is_dense());
        assert_eq!(registers(&sparse), registers(&dense));
        assert_eq!(sparse.borrow().count(), dense.borrow().count());
    }

    #[test]
    fn impossible_ranks_still_yield_a_count() {
        let mut dense = SketchBuf::new();
        for rank in 0..64 {
            dense.set_dense(&dense_of(&[rank; REGISTERS]));
            dense.mark_stale();
            let count = dense.borrow().count().unwrap();
            assert!(count >= 0 || rank >= 49, "all of rank {rank}: {count}");
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let sketch = counted(0..100, SPARSE_MAX);
        for bytes in [&b""[..], b"HYLL", &sketch.bytes()[..15], b"HYLL\x00234567890123456", b"12"] {
            assert_eq!(Sketch::read(bytes).unwrap_err(), InvalidSketch);
        }
        let mut bytes = sketch.bytes().to_vec();
        assert!(Sketch::read(&bytes).is_ok());
        bytes[FORM_AT] = 2;
        assert_eq!(Sketch::read(&bytes).unwrap_err(), InvalidSketch);
    }

    proptest! {
        #[test]
        fn arbitrary_registers_are_rejected_or_counted(
            form in 0..2u8,
            runs in proptest::collection::vec(any::<u8>(), 0..60),
            filled in any::<bool>(),
        ) {
            let mut bytes = SketchBuf::new().bytes()[..HEADER_BYTES].to_vec();
            bytes[FORM_AT] = form;
            bytes[STALE_AT] = STALE;
            bytes.extend(&runs);
            if form == DENSE {
                bytes.resize(DENSE_BYTES, 0xff);
            } else if filled {
                // Pad the runs to the last register, so that the sketch is well-formed.
                let (mut at, mut first) = (HEADER_BYTES, 0);
                while let Some(run) = run_at(&bytes, at) {
                    (at, first) = (at + run.bytes, first + run.registers);
                }
                bytes.truncate(at);
                let mut rest = RunBuffer::default();
                rest.push(0, REGISTERS.saturating_sub(first));
                bytes.extend(rest.bytes());
            }
            let sketch = Sketch::read(&bytes).unwrap();
            let mut raised = [0; REGISTERS];
            prop_assert_eq!(sketch.merge_into(&mut raised).is_ok(), sketch.count().is_ok());
            sketch.runs_as_text();
            let mut merged = SketchBuf::copy_of(sketch);
            if merged.merge(&dense_of(&raised), 40).is_ok() && sketch.count().is_ok() {
                prop_assert_eq!(registers(&merged), raised);
            }
            let mut added = SketchBuf::copy_of(sketch);
            for element in 0..20u8 {
                let _ = added.add(&[element], 100);
            }
        }
    }
}
