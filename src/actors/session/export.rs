//! The `SYNC` of `redis-cli --rdb`.
//!
//! The reply to `SYNC` is `$EOF:`, a random marker, the file, and the marker again. Once it has
//! begun, a failure can only close the connection. The client then misses the second marker and
//! fails, and the node logs the reason.

use super::Session;
use crate::actors::admin::{error_text, parse_reply};
use crate::actors::exporter::{Advance, Exporter};
use crate::actors::script_catalog;
use crate::net::credentials::random;
use quorate_acl::hex;
use quorate_batch::retry::RetryBudget;
use quorate_cluster::map::pending_split::SplitPhase;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::dump::export::{ExportSource, ExportStep};
use quorate_commands::reply::Reply;
use quorate_commands::{plan, spec};
use quorate_resp::{Value, backup_images};
use std::fmt::Display;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long the client may take to read one part of the file. The partitions drop their images
/// after the same time without a read.
const READER_TIMEOUT: Duration = Duration::from_secs(30);

/// The time between two attempts to start a backup during a split or merge.
const SEAL_WAIT: Duration = Duration::from_millis(100);

/// The number of backups that an export may begin, as long as the client has received nothing.
const ATTEMPTS_MAX: usize = 3;

/// The error text for a client.
type Refused = String;

/// The export of an RDB file to a Session's client.
pub(super) struct RdbExport<'a> {
    session: &'a mut Session,
    /// The random text that encloses the file. Its first 16 digits are the backup's name.
    marker: String,
}

impl RdbExport<'_> {
    /// Sends the cluster's data as an RDB file, and ends the Session. If the export fails before
    /// its first byte, appends an error reply instead.
    pub(super) async fn send(session: &mut Session, out: &mut Vec<u8>) -> io::Result<()> {
        RdbExport { session, marker: hex(&random::<20>()?) }.run(out).await
    }

    async fn run(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let marker = self.marker.clone();
        let name = &marker[..16];
        let before = self.session.output.sent();
        let mut outcome = self.attempt(name).await?;
        for _ in 1..ATTEMPTS_MAX {
            // A leader transfer that was in flight when the backup began has dropped an image.
            let has_lost_image =
                outcome.as_ref().is_err_and(|error| error.starts_with("NOSNAPSHOT"));
            if has_lost_image && self.session.output.sent() == before {
                outcome = self.attempt(name).await?;
            }
        }
        let (id, address) = (self.session.state.client.id, &self.session.state.client.address);
        let Err(error) = outcome else {
            log::info!(target: "backup", "exported an RDB file to client {id} at {address}");
            self.write_part(marker.as_bytes()).await?;
            return Err(io::Error::other("the RDB file is complete"));
        };
        log::warn!(target: "backup", "export to client {id} at {address} failed: {error}");
        if self.session.output.sent() > before {
            return Err(io::Error::other(error));
        }
        Reply::new(out, false).error(&error);
        Ok(())
    }

    /// Takes a backup, writes it to the client without the final marker, and releases it.
    async fn attempt(&mut self, name: &str) -> io::Result<Result<(), Refused>> {
        let outcome = match self.begin_export(name).await? {
            Ok(source) => self.stream_rdb(source).await,
            Err(refused) => Err(refused),
        };
        if !self.session.state.client.sync.omits_keys {
            // If this fails, the partitions drop their images once they are idle.
            self.call_cluster(["CLUSTER", "RELEASE", name].into_iter().collect()).await?;
        }
        Ok(outcome)
    }

    /// Starts the backup, and reads the function libraries as of the same moment.
    async fn begin_export(&mut self, name: &str) -> io::Result<Result<ExportSource, Refused>> {
        let created = (self.session.worker.setup.clock)().wall;
        let libraries = match self.dump_libraries().await {
            Ok(libraries) => libraries,
            Err(refused) => return Ok(Err(refused)),
        };
        if self.session.state.client.sync.omits_keys {
            return Ok(Ok(ExportSource { images: Vec::new(), libraries, created }));
        }
        let reply = self.begin_backup(name).await?;
        let Some(images) = backup_images(&reply) else { return Ok(Err(error_text(reply))) };
        Ok(self.dump_libraries().await.and_then(|after| match after == libraries {
            true => Ok(ExportSource { images, libraries, created }),
            false => Err("TRYAGAIN the functions changed while the export was starting".into()),
        }))
    }

    /// Starts a backup that no split or merge will interrupt, because the client cannot start
    /// again. The controller waits for a running backup, unless it has already sent the seal.
    async fn begin_backup(&mut self, name: &str) -> io::Result<Value> {
        let (begun, router) = (Instant::now(), self.session.worker.router.clone());
        let is_sealing =
            || router.map().repartitions.iter().any(|one| one.phase == SplitPhase::Seal);
        loop {
            let was_sealing = is_sealing();
            let reply =
                self.call_cluster(["CLUSTER", "BACKUP", name].into_iter().collect()).await?;
            if !was_sealing && !is_sealing() || !self.session.worker.may_plan_again(begun) {
                return Ok(reply);
            }
            self.call_cluster(["CLUSTER", "RELEASE", name].into_iter().collect()).await?;
            sleep(SEAL_WAIT).await;
        }
    }

    async fn dump_libraries(&self) -> Result<Vec<u8>, Refused> {
        match script_catalog::libraries(&self.session.worker, &mut RetryBudget::default()).await {
            Ok((libraries, _)) => Ok(libraries.dump()),
            Err(error) => Err(String::from_utf8_lossy(&error).into_owned()),
        }
    }

    /// Writes the reply to `SYNC`, except for the final marker.
    async fn stream_rdb(&mut self, source: ExportSource) -> Result<(), Refused> {
        fn refused(error: impl Display) -> Refused {
            format!("ERR {error}")
        }
        let exporter = Exporter::spawn(source, self.session.worker.node.limits().backup);
        // The header waits for the first part, so that an early failure gets an error reply.
        let (mut header, mut chunk) = (Some(format!("$EOF:{}\r\n", self.marker)), Vec::new());
        loop {
            let mono = (self.session.worker.setup.clock)().mono;
            let step = exporter.send(Advance { chunk: std::mem::take(&mut chunk), mono }).await;
            match step.map_err(refused)?.map_err(refused)? {
                ExportStep::Read(request) => {
                    chunk = match self.call_cluster(request).await.map_err(refused)? {
                        Value::Bulk(chunk) => chunk,
                        other => return Err(error_text(other)),
                    };
                }
                ExportStep::Write(bytes) => {
                    if let Some(header) = header.take() {
                        self.write_part(header.as_bytes()).await.map_err(refused)?;
                    }
                    self.write_part(&bytes).await.map_err(refused)?;
                }
                ExportStep::Done => return Ok(()),
            }
        }
    }

    /// Writes to the client, and waits until the socket has accepted all of it.
    async fn write_part(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.session.write(bytes).await?;
        let stalled = |_| io::Error::new(io::ErrorKind::TimedOut, "the client has stopped reading");
        timeout(READER_TIMEOUT, self.session.finish()).await.map_err(stalled)?
    }

    /// Runs one of the backup subcommands of `CLUSTER`, and returns its reply.
    async fn call_cluster(&mut self, request: ArgvBuf) -> io::Result<Value> {
        let (argv, mut out) = (request.argv(), Vec::new());
        let place =
            self.session.worker.setup.routing_context(self.session.state.client.table, false);
        if let Some(plan) = spec::find(argv).map(|spec| plan::plan(spec, argv, &place)) {
            self.session.execute(plan, argv, &mut out).await?;
        }
        Ok(parse_reply(&out))
    }
}
