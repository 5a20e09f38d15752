//! The backup manifest. A directory is a complete backup only if it has one.
//!
//! The manifest lists every backup file with its size, key count and checksum. It also has a
//! checksum of its own, so that a missing or altered entry is detected. It contains password
//! hashes, so only its owner can read it.

use super::settings::Overrides;
use quorate_commands::stats::runs;
use quorate_wal::{RealDisk, private};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::path::Path;

/// The version of the backup format.
const VERSION: u32 = 1;

/// The manifest's file name.
pub(super) const MANIFEST: &str = "manifest.json";

/// The maximum size of a manifest, in bytes. Each entry takes about 100 bytes.
const BYTES_MAX: u64 = 64 << 20;

/// The extension of backup files.
const IMAGE: &str = ".image";

/// The description of a backup's contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    /// The name of the cluster that was backed up.
    pub cluster: String,
    /// The time at which the download finished, in milliseconds since the Unix epoch. The backup's
    /// point in time is earlier.
    pub taken_at_ms: u64,
    /// The total number of keys in the backup files.
    pub keys: u64,
    /// The total size of the backup files, in bytes.
    pub bytes: u64,
    /// The backup files, ordered by number.
    pub images: Vec<Image>,
    /// The function libraries, as a Base64-encoded `FUNCTION DUMP` payload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub functions: Option<String>,
    /// The values that `CONFIG SET` had stored.
    #[serde(default, skip_serializing_if = "Overrides::is_empty")]
    pub settings: Overrides,
    /// The users, as a Base64-encoded ACL file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<String>,
    /// The tables that `--skip-tables` left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_tables: Vec<u8>,
}

/// The manifest entry for one backup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Image {
    /// The file name, relative to the manifest's directory.
    pub file: String,
    /// The file size, in bytes.
    pub bytes: u64,
    /// The number of keys.
    pub keys: u64,
    /// The checksum of the whole file.
    pub crc32: u32,
}

/// The on-disk form of a manifest, with a version and a checksum.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ManifestFile {
    backup_format: u32,
    /// The checksum of `backup`, serialised as compact JSON.
    crc32: u32,
    backup: Manifest,
}

/// Returns the name of the backup file with this number.
pub(super) fn image_name(number: usize) -> String {
    format!("partition-{number:04}{IMAGE}")
}

impl Manifest {
    /// Creates a manifest that lists `images`.
    pub(super) fn new(cluster: &str, taken_at_ms: u64, images: Vec<Image>) -> Manifest {
        let keys = images.iter().map(|image| image.keys).sum();
        let bytes = images.iter().map(|image| image.bytes).sum();
        Manifest {
            cluster: cluster.to_owned(),
            taken_at_ms,
            keys,
            bytes,
            images,
            functions: None,
            settings: Overrides::new(),
            users: None,
            skipped_tables: Vec::new(),
        }
    }

    /// Returns a phrase such as ` without tables 1, 2` for the result message of a backup or
    /// restore. It is empty if no table was skipped.
    pub(super) fn describe_skipped(&self) -> String {
        if self.skipped_tables.is_empty() {
            return String::new();
        }
        format!(" without tables {}", runs(self.skipped_tables.iter().copied().map(u16::from)))
    }

    /// Writes the manifest to `dir` atomically and durably.
    pub(super) fn write(&self, dir: &Path) -> Result<(), String> {
        let crc32 = self.checksum()?;
        let sealed = ManifestFile { backup_format: VERSION, crc32, backup: self.clone() };
        let text = serde_json::to_vec_pretty(&sealed).map_err(|error| error.to_string())?;
        // The directory entries of the backup files must be durable before the manifest appears.
        let synced = File::open(dir).and_then(|dir| dir.sync_all());
        synced.map_err(|error| format!("{}: {error}", dir.display()))?;
        private::replace(&RealDisk, &dir.join(MANIFEST), &text).map_err(|error| error.to_string())
    }

    /// Reads and validates the manifest in `dir`. Checks the names and sizes of the backup files,
    /// but not their contents.
    pub(super) fn read(dir: &Path) -> Result<Manifest, String> {
        let path = dir.join(MANIFEST);
        let damaged = |reason: &str| format!("{} is damaged: {reason}", path.display());
        let unfinished =
            |error: std::io::Error| format!("{}: {error}: not a complete backup", path.display());
        let length = fs::metadata(&path).map_err(unfinished)?.len();
        if length > BYTES_MAX {
            return Err(damaged("too large"));
        }
        let text = fs::read(&path).map_err(unfinished)?;
        let json: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| damaged(&error.to_string()))?;
        match json["backup_format"].as_u64() {
            Some(version) if version == u64::from(VERSION) => {}
            Some(version) => {
                let path = path.display();
                return Err(format!(
                    "{path}: unsupported backup format {version}; upgrade Quorate"
                ));
            }
            // Development builds numbered their formats from 1 too, in another field.
            None if json["version"].is_u64() => {
                return Err(format!(
                    "{} was written by an unsupported development build; restore it and run `admin \
                     export` with that build, and load the file with `admin import`",
                    path.display()
                ));
            }
            None => return Err(damaged("missing version")),
        }
        let sealed: ManifestFile =
            serde_json::from_value(json).map_err(|error| damaged(&error.to_string()))?;
        let manifest = sealed.backup;
        if manifest.checksum()? != sealed.crc32 {
            return Err(damaged("checksum mismatch"));
        }
        manifest.check().map_err(|reason| damaged(&reason))?;
        manifest.check_directory(dir)?;
        Ok(manifest)
    }

    fn checksum(&self) -> Result<u32, String> {
        let text = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        Ok(crc32fast::hash(&text))
    }

    /// Checks that the manifest lists at least one file, that the file names are the generated ones
    /// in order, and that the totals match the entries.
    fn check(&self) -> Result<(), String> {
        if self.images.is_empty() {
            return Err("no backup files listed".into());
        }
        for (number, image) in self.images.iter().enumerate() {
            let name = image_name(number);
            // Accepting only generated names prevents path traversal.
            if image.file != name {
                return Err(format!("unexpected file '{}', expected {name}", image.file));
            }
        }
        let whole = Manifest::new(&self.cluster, self.taken_at_ms, self.images.clone());
        match (whole.keys, whole.bytes) == (self.keys, self.bytes) {
            true => Ok(()),
            false => Err("totals do not match the listed files".into()),
        }
    }

    /// Checks that `dir` contains exactly the listed backup files, with the listed sizes.
    fn check_directory(&self, dir: &Path) -> Result<(), String> {
        for image in &self.images {
            let path = dir.join(&image.file);
            let length = fs::metadata(&path)
                .map_err(|error| format!("{} is missing: {error}", path.display()))?
                .len();
            if length != image.bytes {
                let (path, bytes) = (path.display(), image.bytes);
                return Err(format!("{path} is damaged: {length} bytes, expected {bytes}"));
            }
        }
        let problem = |error: std::io::Error| format!("{}: {error}", dir.display());
        for entry in fs::read_dir(dir).map_err(problem)? {
            let path = entry.map_err(problem)?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(IMAGE) && !self.images.iter().any(|image| image.file == name) {
                return Err(format!("{} does not belong to this backup", path.display()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    /// Writes a backup of three two-byte files.
    fn written() -> (TempDir, Manifest) {
        let dir = TempDir::new().unwrap();
        let image = |number: usize| {
            let file = image_name(number);
            fs::write(dir.path().join(&file), b"ab").unwrap();
            Image { file, bytes: 2, keys: 7, crc32: 9 }
        };
        let manifest = Manifest::new("c", 5, (0..3).map(image).collect());
        manifest.write(dir.path()).unwrap();
        (dir, manifest)
    }

    #[track_caller]
    fn refused(dir: &TempDir, word: &str) {
        let error = Manifest::read(dir.path()).unwrap_err();
        assert!(error.contains(word), "{word} in {error}");
    }

    /// Edits the manifest's JSON. If `sealed` is set, also updates the checksum to match.
    fn change(dir: &TempDir, sealed: bool, change: impl FnOnce(&mut serde_json::Value)) {
        let path = dir.path().join(MANIFEST);
        let mut json: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        change(&mut json["backup"]);
        if sealed {
            let backup: Manifest = serde_json::from_value(json["backup"].clone()).unwrap();
            json["crc32"] = backup.checksum().unwrap().into();
        }
        fs::write(path, json.to_string()).unwrap();
    }

    #[test]
    fn a_manifest_is_read_as_it_was_written() {
        let (dir, manifest) = written();
        assert_eq!((manifest.keys, manifest.bytes), (21, 6));
        assert_eq!(Manifest::read(dir.path()), Ok(manifest));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
        // Whitespace does not affect the checksum.
        change(&dir, false, |_| ());
        assert!(Manifest::read(dir.path()).is_ok());
    }

    #[test]
    fn a_manifest_that_was_changed_is_refused() {
        let images = |backup: &mut serde_json::Value| -> Vec<serde_json::Value> {
            backup["images"].as_array().unwrap().clone()
        };
        let (dir, _) = written();
        change(&dir, false, |backup| backup["images"] = Vec::<u8>::new().into());
        refused(&dir, "checksum");
        change(&dir, true, |_| ());
        refused(&dir, "no backup files");

        for (left_out, word) in [(0, "unexpected file"), (1, "unexpected file"), (2, "totals")] {
            let (dir, _) = written();
            let without = |backup: &mut serde_json::Value| {
                let mut images = images(backup);
                images.remove(left_out);
                backup["images"] = images.into();
            };
            change(&dir, false, without);
            refused(&dir, "checksum");
            change(&dir, true, |_| ());
            refused(&dir, word);
        }

        for name in ["../partition-0000.image", "/etc/passwd", "a/b", "..", "", "other.image"] {
            let (dir, _) = written();
            change(&dir, true, |backup| backup["images"][0]["file"] = name.into());
            refused(&dir, "unexpected file");
        }
        for field in ["keys", "bytes"] {
            let (dir, _) = written();
            change(&dir, true, |backup| backup[field] = 1.into());
            refused(&dir, "totals");
        }
        let (dir, _) = written();
        change(&dir, false, |backup| backup["more"] = 1.into());
        refused(&dir, "more");
    }

    #[test]
    fn missing_and_extra_files_are_rejected() {
        let (dir, _) = written();
        let path = |number| dir.path().join(image_name(number));
        fs::write(path(3), b"ab").unwrap();
        refused(&dir, "partition-0003.image does not belong to this backup");
        fs::remove_file(path(3)).unwrap();
        fs::write(path(1), b"a").unwrap();
        refused(&dir, "partition-0001.image is damaged: 1 bytes, expected 2");
        fs::remove_file(path(1)).unwrap();
        refused(&dir, "partition-0001.image is missing");
        fs::remove_file(dir.path().join(MANIFEST)).unwrap();
        refused(&dir, "not a complete backup");
    }

    #[test]
    fn other_formats_are_refused_with_a_remedy() {
        let dir = TempDir::new().unwrap();
        for (text, remedy) in [
            (r#"{"version": 1, "images": []}"#, "`admin export`"),
            (r#"{"version": 3, "crc32": 0, "backup": {}}"#, "`admin import`"),
            (r#"{"backup_format": 2}"#, "backup format 2; upgrade Quorate"),
        ] {
            fs::write(dir.path().join(MANIFEST), text).unwrap();
            refused(&dir, remedy);
        }
    }
}
