//! The envelope of an archive's objects: compression, a checksum, and optional encryption.
//!
//! ```text
//! object: | header | blocks | tag, 16 | CRC-32, 4 |
//! header: | "QRAR" | version, 1 | is encrypted, 1 | archive id, 8 | salt, 16 |
//!  block: | compressed length, 4 | length, 4 | LZ4 |
//! ```
//!
//! The numbers are sizes in bytes. Only an encrypted object has an authentication tag and a
//! non-zero salt. Its blocks are encrypted with AES-256-GCM. HKDF (RFC 5869) derives a key for each
//! object from the operator's key and the random salt, so no nonce repeats under one key.
//!
//! The checksum and the tag also cover the object's name. An object that was copied to another name
//! is therefore rejected, as is one with another archive's id.

use crate::error::{ArchiveError, Result};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use bytes::Bytes;
use quorate_base::lz4;

const MAGIC: &[u8; 4] = b"QRAR";
const VERSION: u8 = 2;
const HEADER_BYTES: usize = 30;
const ID: std::ops::Range<usize> = 6..14;

/// The most bytes that are compressed together.
const BLOCK_BYTES: usize = 256 << 10;

/// The shortest key in bytes. The key is not stretched, so a password would be easy to guess.
const KEY_BYTES_MIN: usize = 32;

/// The highest compression ratio of LZ4. It keeps a damaged length from claiming much memory.
const RATIO_MAX: usize = 255;

/// The operator's encryption key.
#[derive(Clone, Debug)]
pub struct ArchiveKey(Prk);

impl ArchiveKey {
    /// Accepts the contents of a key file.
    ///
    /// # Errors
    /// Fails if they are too short.
    pub fn new(secret: &[u8]) -> Result<ArchiveKey> {
        if secret.len() < KEY_BYTES_MIN {
            return Err(ArchiveError::Usage(format!(
                "the archive's key has fewer than {KEY_BYTES_MIN} bytes: create one with `openssl \
                 rand -hex 32`"
            )));
        }
        Ok(ArchiveKey(Salt::new(HKDF_SHA256, MAGIC).extract(secret)))
    }

    fn of_object(&self, header: &[u8]) -> std::result::Result<(LessSafeKey, Nonce), Unspecified> {
        Ok((
            LessSafeKey::new(self.0.expand(&[header], &AES_256_GCM)?.into()),
            Nonce::assume_unique_for_key([0; 12]),
        ))
    }
}

/// Compressed bytes. An object's content can thus be compressed piece by piece, while each piece is
/// in the CPU's cache.
#[derive(Debug, Default)]
pub(crate) struct Blocks(Vec<Vec<u8>>);

impl Blocks {
    /// Appends bytes.
    pub(crate) fn push(&mut self, content: &[u8]) {
        for chunk in content.chunks(BLOCK_BYTES) {
            let block = lz4::compress(chunk);
            let lengths = [block.len(), chunk.len()].map(|bytes| (bytes as u32).to_le_bytes());
            self.0.extend([lengths.concat(), block]);
        }
    }
}

fn decompress(mut body: &[u8]) -> Option<Vec<u8>> {
    let mut blocks = Vec::new();
    while !body.is_empty() {
        let mut number =
            || Some(u32::from_le_bytes(body.split_off(..4)?.try_into().ok()?) as usize);
        let (compressed, bytes) = (number()?, number()?);
        blocks.push((
            body.split_off(..compressed).filter(|_| bytes / RATIO_MAX < compressed)?,
            bytes,
        ));
    }
    // At this crate's optimisation level, `Vec::resize` would be 15 times as slow as the
    // decompression.
    let mut content = vec![0; blocks.iter().map(|(_, bytes)| bytes).sum()];
    let mut rest = &mut content[..];
    for (block, bytes) in blocks {
        lz4::decompress(block, rest.split_off_mut(..bytes)?).then_some(())?;
    }
    Some(content)
}

/// The encoder and decoder of one archive's objects.
#[derive(Clone, Debug)]
pub struct Codec {
    /// The id of the cluster, or the random id of a manual backup.
    pub id: u64,
    /// The key, if the archive is encrypted.
    pub key: Option<ArchiveKey>,
}

impl Codec {
    /// Returns the id that an object claims to have.
    pub fn id_of(object: &[u8]) -> u64 {
        object.get(ID).and_then(|id| id.try_into().ok()).map_or(0, u64::from_le_bytes)
    }

    /// Wraps content.
    ///
    /// # Errors
    /// Fails if the system has no source of random numbers.
    pub fn seal(&self, name: &str, content: &[u8]) -> Result<Bytes> {
        self.seal_with(name, content, Blocks::default())
    }

    /// Wraps content that continues with `rest`.
    pub(crate) fn seal_with(&self, name: &str, content: &[u8], rest: Blocks) -> Result<Bytes> {
        let mut object =
            [MAGIC, &[VERSION, self.key.is_some().into()][..], &self.id.to_le_bytes(), &[0; 16]]
                .concat();
        let mut blocks = Blocks::default();
        blocks.push(content);
        blocks.0.extend(rest.0);
        object.reserve_exact(
            blocks.0.iter().map(Vec::len).sum::<usize>() + AES_256_GCM.tag_len() + 4,
        );
        blocks.0.into_iter().for_each(|block| object.extend_from_slice(&block));
        if let Some(key) = &self.key {
            let (header, body) = object.split_at_mut(HEADER_BYTES);
            let tag = aws_lc_rs::rand::fill(&mut header[ID.end..])
                .and_then(|()| key.of_object(header))
                .and_then(|(key, nonce)| {
                    key.seal_in_place_separate_tag(nonce, Aad::from(name), body)
                })
                .map_err(|_| ArchiveError::Unavailable(format!("{name} cannot be encrypted")))?;
            object.extend_from_slice(tag.as_ref());
        }
        object.extend(checksum(name, &object));
        Ok(object.into())
    }

    /// Returns an object's content.
    ///
    /// # Errors
    /// Fails if the object is damaged or foreign, or needs another key.
    pub fn open(&self, name: &str, object: &[u8]) -> Result<Vec<u8>> {
        let damaged = |problem| ArchiveError::damaged(name, problem);
        let usage = |problem| ArchiveError::Usage(format!("the archive {problem}"));
        let intact = object
            .split_last_chunk()
            .filter(|(rest, sum)| checksum(name, rest) == **sum && rest.starts_with(MAGIC));
        let (header, mut body) = intact
            .and_then(|(rest, _)| rest.split_at_checked(HEADER_BYTES))
            .ok_or_else(|| damaged("checksum mismatch"))?;
        if header[4] != VERSION {
            return Err(usage(
                "has an unsupported format: use the version of Quorate that wrote it",
            ));
        }
        if Codec::id_of(header) != self.id {
            return Err(damaged("it belongs to another archive"));
        }
        let mut plain;
        match (&self.key, header[5]) {
            (None, 0) => {}
            (None, _) => {
                return Err(usage(
                    "is encrypted: pass --key-file to a tool, or set archive.key_file for a node",
                ));
            }
            (Some(_), 0) => {
                return Err(usage("is not encrypted: omit the key file, or use a new location"));
            }
            (Some(key), _) => {
                plain = body.to_vec();
                body = key
                    .of_object(header)
                    .and_then(|(key, nonce)| key.open_in_place(nonce, Aad::from(name), &mut plain))
                    .map_err(|_| usage("cannot be decrypted: check the key file"))?;
            }
        }
        decompress(body).ok_or_else(|| damaged("invalid compression"))
    }
}

fn checksum(name: &str, bytes: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc32fast::hash(name.as_bytes()));
    hasher.update(bytes);
    hasher.finalize().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_needs_its_name_archive_and_key() {
        let codec = |id, key: Option<u8>| Codec {
            id,
            key: key.map(|byte| ArchiveKey::new(&[byte; 32]).unwrap()),
        };
        for (key, other_keys) in [(None, [Some(1), Some(2)]), (Some(1), [None, Some(2)])] {
            let object = codec(7, key).seal("a", b"secret").unwrap();
            assert_eq!(codec(7, key).open("a", &object).unwrap(), b"secret");
            assert_eq!(object.windows(6).any(|bytes| bytes == b"secret"), key.is_none());
            assert!(
                codec(7, key).open("b", &object).is_err()
                    && codec(8, key).open("a", &object).is_err()
            );
            assert!(other_keys.iter().all(|other| codec(7, *other).open("a", &object).is_err()));
            assert!((0..object.len()).all(|end| codec(7, key).open("a", &object[..end]).is_err()));
        }
    }

    #[test]
    fn object_of_another_version_is_refused() {
        let codec = Codec { id: 7, key: None };
        for version in [VERSION - 1, VERSION + 1] {
            let mut object = codec.seal("a", b"content").unwrap().to_vec();
            object.truncate(object.len() - 4);
            object[MAGIC.len()] = version;
            object.extend(checksum("a", &object));
            assert!(
                codec.open("a", &object).unwrap_err().to_string().contains("unsupported format")
            );
        }
    }

    #[test]
    fn encryption_detects_a_renamed_object_with_a_valid_checksum() {
        let codec = Codec { id: 7, key: ArchiveKey::new(&[1; 32]).ok() };
        let mut object = codec.seal("a", b"secret").unwrap().to_vec();
        object.truncate(object.len() - 4);
        object.extend(checksum("b", &object));
        assert!(codec.open("b", &object).unwrap_err().to_string().contains("cannot be decrypted"));
    }
}
