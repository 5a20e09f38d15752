//! Counts the set bits of a string, with the widest instructions that the CPU has.
//!
//! The oldest x86-64 CPUs that we support have no instruction for that. The loop is therefore also compiled for
//! newer ones, on which it is three to six times as fast, and the version is chosen at run time.

/// Returns the number of set bits.
pub fn count_ones(bytes: &[u8]) -> usize {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx512vpopcntdq")]
        fn with_avx512(bytes: &[u8]) -> usize {
            count(bytes)
        }
        #[target_feature(enable = "avx2")]
        fn with_avx2(bytes: &[u8]) -> usize {
            count(bytes)
        }
        if std::is_x86_feature_detected!("avx512vpopcntdq") {
            // SAFETY: the CPU has the feature.
            return unsafe { with_avx512(bytes) };
        }
        if std::is_x86_feature_detected!("avx2") {
            // SAFETY: the CPU has the feature.
            return unsafe { with_avx2(bytes) };
        }
    }
    count(bytes)
}

/// The portable loop. Each caller needs its own copy, which the compiler vectorises for that caller's features.
#[inline(always)]
fn count(bytes: &[u8]) -> usize {
    let (words, rest) = bytes.as_chunks::<8>();
    let whole: usize =
        words.iter().map(|word| u64::from_ne_bytes(*word).count_ones() as usize).sum();
    whole + rest.iter().map(|byte| byte.count_ones() as usize).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_are_counted_at_any_length_and_alignment() {
        let bytes =
            Vec::from_iter((0..2_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8));
        for bytes in [&bytes[..0], &bytes[..255], &bytes[..256], &bytes[3..], &[0xff; 1_025]] {
            let expected: u32 = bytes.iter().map(|byte| byte.count_ones()).sum();
            assert_eq!(count_ones(bytes), expected as usize);
        }
    }
}
