//! Limits and attributes of this process.

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The highest limit on open files that [`raise_open_files_limit`] requests.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Raises the soft limit on open files as far as the hard limit allows, and returns the soft limit.
///
/// Returns `None` if the limit cannot be read.
pub fn raise_open_files_limit() -> Option<usize> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel fills in the structure, which outlives the call.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return None;
    }
    let raised = libc::rlimit { rlim_cur: limit.rlim_max.min(OPEN_FILES_MAX), ..limit };
    if raised.rlim_cur > limit.rlim_cur {
        // SAFETY: the kernel reads the structure, which outlives the call.
        if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } == 0 {
            limit = raised;
        }
    }
    Some(usize::try_from(limit.rlim_cur).unwrap_or(usize::MAX))
}

/// Returns the number of bytes in a socket's send queue, or `None` if the system does not report
/// it.
pub fn send_queue_bytes(socket: RawFd) -> Option<i32> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: this request writes only to `bytes`, whatever the descriptor refers to.
    (unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut bytes) } == 0).then_some(bytes)
}

/// Returns whether a listening socket has a connection to accept. Unlike the readiness that an
/// event loop has cached, the answer is current.
pub fn has_backlog(listener: RawFd) -> bool {
    let mut request = libc::pollfd { fd: listener, events: libc::POLLIN, revents: 0 };
    // SAFETY: the kernel accesses only this structure, and ignores an invalid descriptor.
    unsafe { libc::poll(&raw mut request, 1, 0) > 0 }
}

/// Returns the number of bytes that the kernel holds in both queues of a socket.
pub fn queued_bytes(socket: RawFd) -> usize {
    let mut unread: libc::c_int = 0;
    // SAFETY: this request writes only to `unread`, whatever the descriptor refers to.
    unsafe { libc::ioctl(socket, libc::FIONREAD, &raw mut unread) };
    unread.max(0) as usize + send_queue_bytes(socket).unwrap_or(0).max(0) as usize
}

/// Makes the kernel drop a socket's queues when it is closed, instead of trying to deliver them for
/// minutes.
pub fn reset_on_close(socket: RawFd) {
    let (linger, bytes) =
        (libc::linger { l_onoff: 1, l_linger: 0 }, size_of::<libc::linger>() as u32);
    // SAFETY: the kernel only reads the structure. Any other kind of descriptor rejects the option.
    unsafe {
        libc::setsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_LINGER,
            (&raw const linger).cast(),
            bytes,
        )
    };
}

/// Returns the bytes that an unprivileged process may still write to the file system of `path`, and
/// the size of that file system.
#[allow(clippy::useless_conversion, reason = "the widths of the fields depend on the platform")]
pub fn disk_space(path: &Path) -> Option<(u64, u64)> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    let mut stats = MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: the path ends with a zero byte, and the call writes only to `stats`.
    if unsafe { libc::statvfs(path.as_ptr(), stats.as_mut_ptr()) } != 0 {
        return None;
    }
    // SAFETY: the structure contains only integers, and was zeroed.
    let stats = unsafe { stats.assume_init() };
    let bytes = |blocks| u64::from(blocks).saturating_mul(stats.f_frsize.into());
    Some((bytes(stats.f_bavail), bytes(stats.f_blocks)))
}

/// Returns the machine's memory in bytes. Unlike `/proc/meminfo`, this also works on macOS.
pub fn physical_memory() -> Option<u64> {
    // SAFETY: the calls take no pointers, and only read the system's configuration.
    let [pages, page] =
        [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
    u64::try_from(pages).ok()?.checked_mul(page.try_into().ok()?)
}

/// Sends `SIGTERM` to this process.
pub fn terminate() {
    // SAFETY: the calls take no pointers, and signal only this process.
    unsafe { libc::kill(libc::getpid(), libc::SIGTERM) };
}

/// Disables core dumps, which would contain the private key and recently received passwords.
pub fn forbid_core_dumps() {
    let none = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel reads the structure, which outlives the call. Lowering a limit cannot
    // fail.
    unsafe { libc::setrlimit(libc::RLIMIT_CORE, &raw const none) };
    // The limit does not apply if dumps are piped to a program (core(5)).
    // SAFETY: sets an attribute of this process, and touches no memory.
    #[cfg(target_os = "linux")]
    unsafe {
        libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0)
    };
}
