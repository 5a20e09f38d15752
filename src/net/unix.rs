//! The Unix socket for Redis clients.
//!
//! Accepted connections become [`TcpStream`]s. Reading, writing and shutting down are the same
//! system calls for both families, so a Session needs no second stream type. Only the addresses and
//! the TCP options are unavailable.

use quorate_transport::socket::{BACKLOG, TcpStream};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tokio::net::{UnixListener, UnixSocket, UnixStream};

/// A listening Unix socket. Dropping it removes its file.
#[derive(Debug)]
pub struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
}

impl SocketFile {
    /// Listens at `path` with the permissions `mode`. Replaces a socket that a crashed process has
    /// left behind.
    ///
    /// # Errors
    /// Fails if another process listens at `path`, or if `path` is another kind of file.
    pub async fn listen(path: &Path, mode: u32) -> io::Result<SocketFile> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).await.is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Nobody can connect before `listen`, so the default permissions never apply.
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(SocketFile { listener: socket.listen(BACKLOG)?, path: path.to_owned() })
    }

    pub(super) async fn accept(&self) -> io::Result<TcpStream> {
        let (stream, _) = self.listener.accept().await?;
        TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
    }
}

impl AsRawFd for SocketFile {
    fn as_raw_fd(&self) -> RawFd {
        self.listener.as_raw_fd()
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start replaces a file that cannot be removed now.
        let _ = fs::remove_file(&self.path);
    }
}
