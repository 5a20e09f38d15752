//! Reads the backup files of the replicas of one eventual partition.

use super::image::ImageFile;
use quorate_store::eventual::context::Context;
use quorate_store::image::merged::MergedReplicas;
use std::path::PathBuf;

/// Reads and merges backup files, each given with its watermark.
pub(super) fn read_replicas(images: &[(PathBuf, Context)]) -> Result<MergedReplicas, String> {
    let mut merged = MergedReplicas::default();
    for (path, watermark) in images {
        let (mut reader, mut is_valid) = (ImageFile::open(path)?, true);
        while reader.next(&mut |item| is_valid &= merged.add(item))? {}
        if !is_valid {
            return Err(format!("{} is damaged: invalid record", path.display()));
        }
        merged.end_image(watermark);
    }
    Ok(merged)
}
