//! What an arbiter knows of the catalog, under a lease.
//!
//! An answer of the catalog counts for [`LEASE_MS`] from when it was asked for. `SCRIPT FLUSH` and changes of
//! libraries wait longer than that before they are acknowledged, so no node uses what is gone after that. A new
//! script needs no wait: an arbiter asks for what it does not know.

use super::libraries::Libraries;
use quorate_base::ids::Now;
use quorate_commands::catalog::{CatalogAnswer, NO_LIBRARIES};
use quorate_commands::scripts::Callee;
use quorate_lua::{ScriptFlags, Sha};
use std::collections::BTreeMap;
use std::sync::Arc;

/// For how long an answer of the catalog counts.
pub const LEASE_MS: u64 = 200;

/// After so long every lease has ended, on clocks that differ in speed by a tenth.
pub const LEASES_END_MS: u64 = LEASE_MS + LEASE_MS / 4;

/// With more scripts, or bytes of them, the cache begins anew.
const CACHED_MAX: usize = 4096;
const CACHED_BYTES_MAX: usize = 32 << 20;

/// A script or a function that can be called.
#[derive(Clone, Debug)]
pub struct Program {
    /// The digest of the text.
    pub sha: Sha,
    /// The script, or the function's library.
    pub text: Arc<[u8]>,
    /// The name of the function.
    pub function: Option<Vec<u8>>,
    /// What it may do.
    pub flags: ScriptFlags,
}

/// An arbiter's copy of the catalog.
#[derive(Debug)]
pub struct CatalogCache {
    scripts: BTreeMap<Sha, Program>,
    bytes: usize,
    flushes: u64,
    libraries: Arc<Libraries>,
    /// The version of `libraries`, and the one that the catalog has told last.
    compiled: Sha,
    told: Sha,
    /// Of the questions that were answered, the one that was asked last.
    latest: Option<CatalogTicket>,
    questions: u64,
}

/// When the catalog was asked.
#[derive(Clone, Copy, Debug)]
pub struct CatalogTicket {
    number: u64,
    at: Now,
}

impl Default for CatalogCache {
    fn default() -> CatalogCache {
        CatalogCache {
            scripts: BTreeMap::new(),
            bytes: 0,
            flushes: 0,
            libraries: Arc::default(),
            compiled: NO_LIBRARIES,
            told: NO_LIBRARIES,
            latest: None,
            questions: 0,
        }
    }
}

impl CatalogCache {
    /// The catalog is about to be asked.
    pub fn ask(&mut self, now: Now) -> CatalogTicket {
        self.questions += 1;
        CatalogTicket { number: self.questions, at: now }
    }

    /// It has answered.
    pub fn hear(&mut self, ticket: CatalogTicket, answer: &CatalogAnswer) {
        if self.latest.is_some_and(|latest| latest.number > ticket.number) {
            return;
        }
        if answer.flushes != self.flushes {
            (self.scripts, self.bytes) = (BTreeMap::new(), 0);
        }
        (self.latest, self.flushes, self.told) = (Some(ticket), answer.flushes, answer.version);
    }

    /// How many milliseconds of the lease have passed, by the clock that has gone further: the monotonic
    /// one of a virtual machine may stand still.
    pub fn age(&self, now: Now) -> u64 {
        self.latest.map_or(u64::MAX, |CatalogTicket { at, .. }| {
            now.mono.saturating_sub(at.mono).max(now.wall.0.saturating_sub(at.wall.0))
        })
    }

    /// The script with this digest.
    pub fn script(&self, sha: Sha) -> Option<&Program> {
        self.scripts.get(&sha)
    }

    /// Keeps a script, unless all were flushed since the catalog gave this `answer` about it.
    pub fn keep_script(&mut self, program: Program, answer: Option<&CatalogAnswer>) {
        if answer.is_some_and(|answer| answer.flushes != self.flushes) {
            return;
        }
        if self.scripts.len() >= CACHED_MAX || self.bytes > CACHED_BYTES_MAX {
            (self.scripts, self.bytes) = (BTreeMap::new(), 0);
        }
        self.bytes += program.text.len();
        self.bytes -= self.scripts.insert(program.sha, program).map_or(0, |same| same.text.len());
    }

    /// The function of this name, if it is surely the present one.
    pub fn function(&self, name: &[u8], now: Now) -> Option<&Program> {
        self.libraries
            .function(name)
            .filter(|_| self.compiled == self.told && self.age(now) < LEASE_MS)
    }

    /// Returns the script or function that the first argument of a call names, if it is cached.
    #[inline]
    pub fn program(&self, callee: Callee, name: &[u8], now: Now) -> Option<&Program> {
        match callee {
            Callee::Source => self.script(Sha::of(name)),
            Callee::Digest => self.script(Sha::parse(name)?),
            Callee::Function => self.function(name, now),
        }
    }

    /// The libraries as they were last compiled, and their version.
    pub fn libraries(&self) -> (Arc<Libraries>, Sha) {
        (self.libraries.clone(), self.compiled)
    }

    /// Keeps the libraries of a version.
    pub fn keep_libraries(&mut self, libraries: Arc<Libraries>, version: Sha) {
        (self.libraries, self.compiled) = (libraries, version);
    }
}
