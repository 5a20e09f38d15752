//! A faulty object store. It keeps its objects in a real directory, so that the `admin` tool can
//! read them.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_archive::error::{ArchiveError, Result};
use quorate_archive::store::Store;
use std::cell::RefCell;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// The behaviour of the store in the current run.
#[derive(Default)]
pub struct StoreState {
    /// Whether every request fails.
    pub is_down: bool,
    /// Whether the nodes reach another directory, as if a mount were missing.
    pub is_unmounted: bool,
    /// The requests that reach that directory in any case, by their value of `requests`.
    pub unmounted_requests: Range<u64>,
    /// Whether requests wait, as on a hung mount.
    pub is_hung: bool,
    /// The time that each request takes at least.
    pub delay: Duration,
    /// No object can be created whose name contains this text.
    pub refused: Option<&'static str>,
    /// The nodes cannot read the object with this name.
    pub unreadable: Option<String>,
    /// Whether the store ignores `If-None-Match`, as some S3 implementations do.
    pub overwrites: bool,
    /// The number of objects at which the store is full.
    pub capacity: Option<usize>,
    /// The number of a checker's reads that succeed before one fails.
    pub reads_left: Option<u32>,
    /// The percentage of requests that fail, lose their reply, or take seconds.
    pub fault_percent: u8,
    /// The number of requests so far.
    pub requests: u64,
    directory: Option<TempDir>,
}

impl StoreState {
    fn breaks_read(&mut self) -> bool {
        let left = self.reads_left;
        self.reads_left = left.and_then(|left| left.checked_sub(1));
        left == Some(0)
    }
}

thread_local! {
    /// Each run has a thread of its own.
    static STATE: RefCell<StoreState> = RefCell::default();
}

pub fn with_store<T>(access: impl FnOnce(&mut StoreState) -> T) -> T {
    STATE.with_borrow_mut(access)
}

/// Returns the directory that stands for a URL.
pub fn directory(url: &str) -> PathBuf {
    // Every process draws the same random names. After a few collisions, `tempfile` would take
    // bytes from the simulated entropy, and the seed would lead to another run.
    let create = || TempDir::with_prefix(format!("quorate-{:010}-", std::process::id())).unwrap();
    with_store(|state| state.directory.get_or_insert_with(create).path().join(url))
}

/// Opens the store for a node.
pub fn open(url: &str) -> Result<Box<dyn Store>> {
    Ok(Box::new(Directory { root: directory(url), is_faulty: true }))
}

/// Opens the store for a checker, whose requests succeed at once.
pub fn inspect(url: &str) -> Box<dyn Store> {
    Box::new(Directory { root: directory(url), is_faulty: false })
}

/// Returns the number of objects in and below a directory.
pub fn count(path: &Path) -> usize {
    let entries = fs::read_dir(path).map(|entries| entries.map(|one| count(&one.unwrap().path())));
    entries.map_or(path.exists().into(), Iterator::sum)
}

struct Directory {
    root: PathBuf,
    is_faulty: bool,
}

impl Directory {
    fn path(&self, name: &str) -> PathBuf {
        let is_unmounted = with_store(|state| {
            state.is_unmounted || state.unmounted_requests.contains(&state.requests)
        });
        match self.is_faulty && is_unmounted {
            true => directory("mount point").join(name),
            false => self.root.join(name),
        }
    }

    async fn serve<T>(&self, request: impl FnOnce() -> Result<T>) -> Result<T> {
        if !self.is_faulty {
            return request();
        }
        let (mut rng, percent, delay) = with_store(|state| {
            state.requests += 1;
            (fastrand::Rng::with_seed(state.requests), state.fault_percent, state.delay)
        });
        let fault = (rng.u8(..100) < percent).then(|| rng.u8(..3));
        tokio::time::sleep(
            delay + Duration::from_millis(rng.u64(1..if fault == Some(0) { 4_000 } else { 30 })),
        )
        .await;
        while with_store(|state| state.is_hung) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let failed = || ArchiveError::Unavailable("the store is down".into());
        if fault == Some(1) || with_store(|state| state.is_down) {
            return Err(failed());
        }
        let result = request();
        tokio::time::sleep(Duration::from_millis(1)).await;
        if fault == Some(2) { Err(failed()) } else { result }
    }
}

impl Store for Directory {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        self.serve(move || {
            let path = self.path(name);
            if with_store(|state| state.refused).is_some_and(|text| name.contains(text)) {
                return Err(ArchiveError::Unavailable("the upload has failed".into()));
            }
            if with_store(|state| state.capacity).is_some_and(|max| count(&self.root) >= max) {
                return Err(ArchiveError::Unavailable("no space is left".into()));
            }
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            (!path.exists() || with_store(|state| state.overwrites))
                .then(|| fs::write(&path, bytes).unwrap())
                .ok_or(ArchiveError::Exists(name.into()))
        })
        .boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        self.serve(move || {
            if !self.is_faulty && with_store(StoreState::breaks_read) {
                return Err(ArchiveError::Unavailable("the download has failed".into()));
            }
            if self.is_faulty && with_store(|state| state.unreadable.as_deref() == Some(name)) {
                return Err(ArchiveError::Unavailable("permission denied".into()));
            }
            fs::read(self.path(name))
                .map(Bytes::from)
                .map_err(|_| ArchiveError::Missing(name.into()))
        })
        .boxed()
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        self.serve(move || {
            let entries = fs::read_dir(self.path(directory)).into_iter().flatten();
            let mut names: Vec<_> = entries
                .map(|entry| format!("{directory}/{}", entry.unwrap().file_name().display()))
                .collect();
            names.sort();
            Ok(names)
        })
        .boxed()
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.serve(|| {
            for path in names.iter().map(|name| self.path(name)) {
                let _ =
                    fs::remove_file(&path).and_then(|()| fs::remove_dir(path.parent().unwrap()));
            }
            Ok(())
        })
        .boxed()
    }
}
