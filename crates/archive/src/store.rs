//! Object storage. This is the only user of the `object_store` crate.

use crate::error::{ArchiveError, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use quorate_base::archive::ArchiveStatus;
use quorate_logging::redact;
use std::os::unix::fs::DirBuilderExt;
use std::time::Duration;
use tokio::sync::watch;

/// The directory of the segments.
pub(crate) const LOG: &str = "log";
/// The directory of the snapshots.
pub(crate) const SNAPSHOTS: &str = "snapshots";

/// The object whose envelope has the archive's id, and whose content is the id of the cluster that
/// has created it. Its presence shows that a request has reached the right place.
pub(crate) const OWNER: &str = "owner";

/// The number of failures in a row after which an object counts as unreadable. Each counts only if
/// another object can be read just after it.
const READ_FAILURES_MAX: u32 = 10;

/// The cluster never deletes its newest restorable state, even if that state fills the disk.
const FULL_ADVICE: &str = "; if too few objects expire, add space, or empty the location and run \
                           `admin new-archive`";

/// A place for immutable objects, whose names are paths such as `log/7`. A failed request may still
/// take effect.
pub trait Store: Send + Sync {
    /// Stores an object durably, or fails with [`ArchiveError::Exists`].
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>>;
    /// Returns an object, or fails with [`ArchiveError::Missing`].
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>>;
    /// Returns the full names of the objects and directories directly in a directory, in order.
    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>>;
    /// Deletes these objects, if they exist.
    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>>;
}

/// How long a request may take before the status calls the store down. The request continues.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A store whose requests are repeated for as long as it is unavailable. The status shows the
/// problem meanwhile.
pub struct RetryingStore(pub Box<dyn Store>, pub watch::Sender<ArchiveStatus>);

impl RetryingStore {
    async fn retry<'a, T>(&self, request: impl Fn() -> BoxFuture<'a, Result<T>>) -> Result<T> {
        loop {
            match self.watch(request()).await {
                Err(ArchiveError::Unavailable(problem)) => self.pause(problem).await,
                result => return result,
            }
        }
    }

    /// Runs one request, and reports whether the store responds. A hung mount fails no request.
    async fn watch<T>(&self, mut request: BoxFuture<'_, Result<T>>) -> Result<T> {
        let report = |is_down| self.1.send_modify(|status| status.is_store_down = is_down);
        let result = match tokio::time::timeout(SILENCE_MAX, &mut request).await {
            Ok(result) => result,
            Err(_) => {
                report(true);
                request.await
            }
        };
        report(matches!(result, Err(ArchiveError::Unavailable(_))));
        result
    }

    async fn pause(&self, problem: String) {
        self.1.send_modify(|status| status.problem = Some(problem));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Store for RetryingStore {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.retry(move || self.0.create(name, bytes.clone())))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let mut failures = 0;
            loop {
                let problem = match self.watch(self.0.get(name)).await {
                    Err(ArchiveError::Unavailable(problem)) => problem,
                    result => return result,
                };
                let is_alone = name != OWNER && self.0.get(OWNER).await.is_ok();
                failures = if is_alone { failures + 1 } else { 0 };
                if failures == READ_FAILURES_MAX {
                    return Err(ArchiveError::Unreadable(name.into(), problem));
                }
                self.pause(problem).await;
            }
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(self.retry(|| self.0.list(directory)))
    }

    /// Does not retry, because a store may forbid deletions for good.
    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.0.delete(names)
    }
}

/// Opens `s3://BUCKET/PATH`, `gs://BUCKET/PATH`, `az://CONTAINER/PATH` or an existing directory.
/// Each cloud's usual environment variables and instance roles supply the credentials.
///
/// # Errors
/// Fails if the URL or the variables are invalid. No request is sent yet.
pub fn open(url: &str) -> Result<Box<dyn Store>> {
    reject_credentials(url)?;
    let invalid = |problem: String| ArchiveError::Usage(format!("{url}: {problem}"));
    if let Some(directory) = directory(url) {
        std::fs::metadata(directory).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => ArchiveError::Missing(directory.into()),
            _ => invalid(error.to_string()),
        })?;
        let files = LocalFileSystem::new_with_prefix(directory)?
            .with_fsync(true)
            .with_automatic_cleanup(true);
        return Ok(Box::new(Objects {
            directory: Some(directory.into()),
            store: Box::new(files),
            root: Path::default(),
        }));
    }
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (bucket, root) = rest.split_once('/').unwrap_or((rest, ""));
    // The library would retry silently for three minutes.
    let retry = RetryConfig {
        max_retries: 4,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };
    let store: Box<dyn ObjectStore> = match scheme {
        "s3" => Box::new(s3_builder().with_bucket_name(bucket).with_retry(retry).build()?),
        "gs" => Box::new(
            GoogleCloudStorageBuilder::from_env()
                .with_bucket_name(bucket)
                .with_retry(retry)
                .build()?,
        ),
        "az" => Box::new(
            MicrosoftAzureBuilder::from_env()
                .with_container_name(bucket)
                .with_retry(retry)
                .build()?,
        ),
        _ => {
            return Err(invalid(
                "expected a directory, or a URL that starts with s3://, gs:// or az://".into(),
            ));
        }
    };
    Ok(Box::new(Objects {
        directory: None,
        store,
        root: Path::parse(root).map_err(|error| invalid(error.to_string()))?,
    }))
}

/// Reads the S3 settings from the environment.
fn s3_builder() -> AmazonS3Builder {
    let builder = AmazonS3Builder::from_env();
    // The builder cannot tell an explicit `false` from its default.
    match std::env::var_os("AWS_UNSIGNED_PAYLOAD") {
        None if !needs_signed_body(&builder) => builder.with_unsigned_payload(true),
        _ => builder,
    }
}

/// Returns whether plain HTTP is allowed, or the operator has chosen a checksum. Otherwise TLS
/// protects the body, and signing it would take a quarter of the archiver's time on a CPU without
/// SHA-256 instructions.
fn needs_signed_body(builder: &AmazonS3Builder) -> bool {
    let http = builder.get_config_value(&AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp));
    http.is_some_and(|allowed| allowed != "false")
        || builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_some()
}

/// Checks a URL without creating or contacting anything.
///
/// # Errors
/// As for [`open`].
pub fn check(url: &str) -> Result<()> {
    if directory(url).is_some() { reject_credentials(url) } else { open(url).map(drop) }
}

/// Checks that a location has no login and no query, so that logs and messages may quote it. No
/// store would use either.
///
/// # Errors
/// Fails with a message that does not repeat the location.
pub fn reject_credentials(url: &str) -> Result<()> {
    let has_credentials = match directory(url) {
        // A URL whose scheme was forgotten looks like a directory.
        Some(path) => {
            path.split_once('?').is_some_and(|(_, query)| query.contains('='))
                || !path.starts_with(['/', '.']) && path.contains(':') && path.contains('@')
        }
        None => {
            let rest = url.split_once(":/").unwrap_or_default().1.trim_start_matches('/');
            let bucket = rest.split('/').next().unwrap_or_default();
            url.contains(['@', '?', '#']) || bucket.contains([':', ';', '='])
        }
    };
    match has_credentials {
        true => Err(ArchiveError::Usage(
            "the location must be a directory or SCHEME://BUCKET/PATH, without a login, port or \
             query: pass credentials in variables such as AWS_SECRET_ACCESS_KEY or \
             AZURE_STORAGE_SAS_TOKEN, and a server's address in AWS_ENDPOINT"
                .into(),
        )),
        false => Ok(()),
    }
}

/// Like [`open`], but first creates a missing directory.
///
/// # Errors
/// As for [`open`], or if the directory cannot be created.
pub fn open_for_writing(url: &str) -> Result<Box<dyn Store>> {
    reject_credentials(url)?;
    if let Some(directory) = directory(url) {
        let create = || {
            create_private(directory)?;
            std::fs::File::open(format!("{directory}/.."))
                .map_or(Ok(()), |parent| parent.sync_all())
        };
        create().map_err(|error: std::io::Error| {
            ArchiveError::Unavailable(format!("{directory}: {error}"))
        })?;
    }
    open(url)
}

/// Returns the directory that `url` names. A typo such as `s3:/bucket` must not keep a backup on
/// this machine.
pub fn directory(url: &str) -> Option<&str> {
    let is_remote = url.split_once(":/").is_some_and(|(scheme, _)| !scheme.contains('/'));
    url.strip_prefix("file://").or((!is_remote).then_some(url)).filter(|path| !path.is_empty())
}

fn create_private(directory: &str) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

struct Objects {
    directory: Option<String>,
    store: Box<dyn ObjectStore>,
    root: Path,
}

impl Objects {
    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }
}

impl Store for Objects {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // The library's files are readable by everyone, so the directories must protect them.
            if let Some((directory, (child, _))) = self.directory.as_ref().zip(name.split_once('/'))
            {
                if std::fs::exists(directory).is_ok_and(|exists| !exists) {
                    return Err(ArchiveError::Missing(directory.clone()));
                }
                create_private(&format!("{directory}/{child}"))
                    .and_then(|()| std::fs::File::open(directory)?.sync_all())
                    .map_err(|error| unavailable(&error, format!("{directory}: {error}")))?;
            }
            match self.store.put_opts(&self.path(name), bytes.into(), PutMode::Create.into()).await
            {
                Err(object_store::Error::AlreadyExists { .. }) => {
                    Err(ArchiveError::Exists(name.into()))
                }
                result => Ok(result.map(drop)?),
            }
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            match self.store.get(&self.path(name)).await {
                Err(object_store::Error::NotFound { .. }) => {
                    Err(ArchiveError::Missing(name.into()))
                }
                result => Ok(result?.bytes().await?),
            }
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let found = self.store.list_with_delimiter(Some(&self.path(directory))).await?;
            let paths = found
                .common_prefixes
                .iter()
                .chain(found.objects.iter().map(|object| &object.location));
            let mut names: Vec<_> = paths
                .filter_map(|path| {
                    Some(Path::from_iter(path.prefix_match(&self.root)?).to_string())
                })
                .collect();
            names.sort();
            Ok(names)
        })
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        Box::pin(async move {
            let mut results = self.store.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        })
    }
}

impl From<object_store::Error> for ArchiveError {
    /// Removes the credentials, because the message reaches the log and the status.
    fn from(error: object_store::Error) -> ArchiveError {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let text = redact(&hide_variables(error.to_string(), variables));
        unavailable(&error, Vec::from_iter(text.split_whitespace().take(100)).join(" "))
    }
}

/// Returns the error for a failed request, which `text` describes.
fn unavailable(error: &(dyn std::error::Error + 'static), text: String) -> ArchiveError {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut kinds = causes.filter_map(|cause| Some(cause.downcast_ref::<std::io::Error>()?.kind()));
    let is_full = kinds.any(|kind| matches!(kind, StorageFull | QuotaExceeded));
    ArchiveError::Unavailable(if is_full { text + FULL_ADVICE } else { text })
}

/// Replaces the value of each cloud variable that may hold a secret with the variable's name. The
/// library quotes a malformed endpoint, and a server's error may quote a token of the request.
fn hide_variables(mut text: String, variables: impl Iterator<Item = (String, String)>) -> String {
    /// The minimum length in bytes of a hidden value. A shorter one would match ordinary words.
    const SECRET_BYTES_MIN: usize = 8;
    for (name, value) in variables {
        let is_cloud = ["AWS_", "AZURE_", "GOOGLE_"].iter().any(|cloud| name.starts_with(cloud));
        let is_key = ["KEY", "SECRET", "TOKEN"].iter().any(|word| name.contains(word));
        let is_secret = is_key && !name.ends_with("_FILE") || value.contains(['@', '?', '=']);
        if is_cloud && is_secret {
            let query = value.split_once('?').unwrap_or_default().1;
            for secret in [&value, query].into_iter().filter(|one| one.len() >= SECRET_BYTES_MIN) {
                text = text.replace(secret, &format!("${name}"));
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::aws::Checksum;

    #[test]
    fn mistyped_url_is_not_taken_for_a_directory() {
        assert_eq!(
            ["s3://bucket/path", "gs://bucket", "./a:/b"].map(check),
            [Ok(()), Ok(()), Ok(())]
        );
        for url in ["s3:/bucket", "ftp://host/path"] {
            assert!(check(url).unwrap_err().to_string().contains("starts with s3://"), "{url}");
        }
    }

    #[test]
    fn body_is_signed_without_tls_or_with_a_checksum() {
        let new = AmazonS3Builder::new;
        assert!(!needs_signed_body(&new()));
        assert!(needs_signed_body(&new().with_allow_http(true)));
        assert!(needs_signed_body(&new().with_checksum_algorithm(Checksum::SHA256)));
    }
}
