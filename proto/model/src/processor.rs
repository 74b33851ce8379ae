//! CPU-specific instructions that speed up the processing of KV events, and that the compiler does
//! not emit by itself.

/// Prefetches the first cache line of `target`. A table search nearly always misses the cache;
/// prefetching overlaps the misses of the next keys with the work on the current one.
#[inline]
pub fn prefetch<T>(target: &T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    prefetch_with_hint::<T, { std::arch::x86_64::_MM_HINT_T0 }>(target);
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _unused = target;
}

/// Prefetches with exclusive ownership of the line, so that the write does not stall again.
#[inline]
pub fn prefetch_to_write<T>(target: &T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    prefetch_with_hint::<T, { std::arch::x86_64::_MM_HINT_ET0 }>(target);
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _unused = target;
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
fn prefetch_with_hint<T, const HINT: i32>(target: &T) {
    #[expect(unsafe_code, reason = "the only way to name the instruction")]
    // SAFETY: every x86-64 processor accepts both instructions (those without `PREFETCHW` treat it
    // as a no-op). They have no visible effect and cannot fault, whatever the address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<HINT>(std::ptr::from_ref(target).cast());
    }
}

/// A bit for each of the bytes that equals `wanted`, the first byte's lowest.
#[inline]
#[must_use]
pub fn equal_bytes(bytes: u128, wanted: u8) -> u16 {
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "the only way to name the instructions")]
    // SAFETY: every x86-64 processor has SSE2, and these instructions touch no memory.
    unsafe {
        use std::arch::x86_64::{_mm_cmpeq_epi8, _mm_movemask_epi8, _mm_set_epi64x, _mm_set1_epi8};
        let bytes = _mm_set_epi64x((bytes >> 64) as i64, bytes as i64);
        _mm_movemask_epi8(_mm_cmpeq_epi8(bytes, _mm_set1_epi8(wanted as i8))) as u16
    }
    #[cfg(not(target_arch = "x86_64"))]
    portable::equal_bytes(bytes, wanted)
}

/// A bit for each of the words that equals `wanted` under the mask, the first word's lowest.
#[inline]
#[must_use]
pub fn equal_words(words: &[u32; 16], mask: u32, wanted: u32) -> u16 {
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "the only way to name the instructions")]
    // SAFETY: every x86-64 processor has SSE2. Each load reads four of the sixteen words, and needs
    // no alignment.
    unsafe {
        use std::arch::x86_64::{
            _mm_and_si128, _mm_cmpeq_epi32, _mm_loadu_si128, _mm_movemask_epi8, _mm_packs_epi16,
            _mm_packs_epi32, _mm_set1_epi32,
        };
        let mask = _mm_set1_epi32(mask as i32);
        let wanted = _mm_set1_epi32(wanted as i32);
        let compare = |first: usize| {
            let four = _mm_loadu_si128(words[first..first + 4].as_ptr().cast());
            _mm_cmpeq_epi32(_mm_and_si128(four, mask), wanted)
        };

        let low = _mm_packs_epi32(compare(0), compare(4));
        let high = _mm_packs_epi32(compare(8), compare(12));
        _mm_movemask_epi8(_mm_packs_epi16(low, high)) as u16
    }
    #[cfg(not(target_arch = "x86_64"))]
    portable::equal_words(words, mask, wanted)
}

/// The highest bit of each byte, the first byte's lowest.
#[inline]
#[must_use]
pub fn high_bits(bytes: u128) -> u16 {
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "the only way to name the instructions")]
    // SAFETY: as in `equal_bytes`.
    unsafe {
        use std::arch::x86_64::{_mm_movemask_epi8, _mm_set_epi64x};
        _mm_movemask_epi8(_mm_set_epi64x((bytes >> 64) as i64, bytes as i64)) as u16
    }
    #[cfg(not(target_arch = "x86_64"))]
    portable::high_bits(bytes)
}

#[cfg(any(test, not(target_arch = "x86_64")))]
mod portable {
    const LOW_BITS: u128 = u128::from_le_bytes([0x7f; 16]);

    #[inline]
    pub(super) fn equal_bytes(bytes: u128, wanted: u8) -> u16 {
        let differences = bytes ^ u128::from_le_bytes([wanted; 16]);
        !high_bits(((differences & LOW_BITS) + LOW_BITS) | differences)
    }

    #[inline]
    pub(super) fn equal_words(words: &[u32; 16], mask: u32, wanted: u32) -> u16 {
        let mut equal = 0;
        for (position, word) in words.iter().enumerate() {
            equal |= u16::from(word & mask == wanted) << position;
        }
        equal
    }

    #[inline]
    pub(super) fn high_bits(bytes: u128) -> u16 {
        // The product gathers the eight bits in its top byte.
        let gathered = |word: u64| (word.wrapping_mul(0x0002_0408_1020_4081) >> 56) as u16;
        let high = bytes & !LOW_BITS;
        gathered(high as u64) | gathered((high >> 64) as u64) << 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simd_and_portable_word_search_find_exact_matches() {
        for bits in (0..=u16::MAX).step_by(7) {
            let tags = [0x8000_0200, 0x8000_0100];
            let word = |index: usize| tags[usize::from(bits >> index & 1)] | index as u32;
            let words = std::array::from_fn(word);
            assert_eq!(equal_words(&words, !0xff, tags[1]), bits);
            assert_eq!(portable::equal_words(&words, !0xff, tags[1]), bits);
        }
    }

    #[test]
    fn simd_and_portable_byte_search_find_exact_matches() {
        for (wanted, other) in [(0, 1), (0, 0x80), (0x80, 0), (0xff, 0x7f), (7, 6)] {
            for bits in (0..=u16::MAX).step_by(7) {
                let bytes = std::array::from_fn(|at| [other, wanted][usize::from(bits >> at & 1)]);
                let bytes = u128::from_le_bytes(bytes);
                assert_eq!(equal_bytes(bytes, wanted), bits);
                assert_eq!(portable::equal_bytes(bytes, wanted), bits);
                assert_eq!(portable::high_bits(bytes), high_bits(bytes));
            }
        }
    }
}
