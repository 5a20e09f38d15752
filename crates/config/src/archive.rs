//! The settings of the continuous archive.

use crate::yaml::{Field, YamlError};
use std::path::PathBuf;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Where and for how long a cluster archives itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// A directory, or a URL such as `s3://bucket/path`.
    pub url: String,
    /// How long each moment stays restorable. Default: 7 days.
    pub retention: Duration,
    /// The file with the encryption key, if the archive is encrypted.
    pub key_file: Option<PathBuf>,
    /// Whether partitions that hold only caches are archived too. Default: false.
    pub caches: bool,
    /// Whether a new cluster starts as a standby. Default: false.
    pub standby: bool,
    /// How far a standby stays behind on purpose. Default: 0.
    pub delay: Duration,
}

impl ArchiveConfig {
    pub(crate) fn read(field: Field<'_>) -> Result<ArchiveConfig, YamlError> {
        let section =
            field.section(&["url", "retention", "key_file", "caches", "standby", "delay"])?;
        let url = section.require("url", "give a directory, or a URL such as s3://bucket/path")?;
        Ok(ArchiveConfig {
            url: match url.text()? {
                text if text.is_empty() || text.contains(":/") => text.to_owned(),
                _ => url.file()?.display().to_string(),
            },
            retention: section.get("retention").map_or(Ok(7 * DAY), |field| {
                field.duration(Duration::from_secs(10)..=3650 * DAY)
            })?,
            key_file: section.get("key_file").map(|field| field.file()).transpose()?,
            caches: section.get("caches").map_or(Ok(false), |field| field.flag())?,
            standby: section.get("standby").map_or(Ok(false), |field| field.flag())?,
            delay: section
                .get("delay")
                .map_or(Ok(Duration::ZERO), |field| field.duration(Duration::ZERO..=3650 * DAY))?,
        })
    }
}
