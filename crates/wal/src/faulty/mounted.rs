//! The disk of a simulated node. All nodes share one thread, so the simulator mounts a node's disk
//! before it runs any of that node's code.

use super::{FaultyDisk, FaultyFile, FaultyLock};
use crate::disk::Disk;
use std::cell::RefCell;
use std::io;
use std::path::Path;

thread_local! {
    static MOUNTED: RefCell<Option<FaultyDisk>> = const { RefCell::new(None) };
}

/// The [`FaultyDisk`] that was last mounted on this thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct MountedDisk;

impl MountedDisk {
    /// Makes `disk` the target of all further operations on this thread.
    pub fn mount(disk: FaultyDisk) {
        MOUNTED.set(Some(disk));
    }
}

fn mounted() -> FaultyDisk {
    MOUNTED.with_borrow(Clone::clone).expect("a mounted disk")
}

impl Disk for MountedDisk {
    type File = FaultyFile;
    type Lock = FaultyLock;

    fn create(&self, path: &Path) -> io::Result<FaultyFile> {
        mounted().create(path)
    }

    fn open(&self, path: &Path) -> io::Result<FaultyFile> {
        mounted().open(path)
    }

    fn open_direct(&self, path: &Path) -> Option<FaultyFile> {
        mounted().open_direct(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        mounted().rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        mounted().remove(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        mounted().make_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        mounted().list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        mounted().sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<FaultyLock> {
        mounted().lock(path)
    }
}
