//! LZ4 blocks, for the archive.
//!
//! The library's code is generic, so it is compiled with its caller. These wrappers keep it out of
//! the archive's crate, which is optimised for size.

/// Compresses a block.
#[inline(never)]
pub fn compress(content: &[u8]) -> Vec<u8> {
    lz4_flex::block::compress(content)
}

/// Decompresses a block. Returns false unless it is valid and fills `content` exactly.
#[inline(never)]
pub fn decompress(block: &[u8], content: &mut [u8]) -> bool {
    lz4_flex::block::decompress_into(block, content).is_ok_and(|written| written == content.len())
}
