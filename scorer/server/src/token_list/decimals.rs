//! Parses decimal numbers 64 bytes at a time.
//!
//! A sequential parser learns where a number starts only after it has parsed the previous one. This
//! parser finds all number ends in a block at once, as a bit mask, and then parses the numbers
//! independently. Errors are accumulated and checked once per block.

/// Bytes per block.
const BLOCK: usize = 64;

/// The most digits of a number that this parser handles.
const DIGITS: usize = 8;

/// `'0'` in every byte.
const ZEROS: u64 = 0x3030_3030_3030_3030;

/// By digit count, the mask of a number's bytes in the word that ends with the number.
const DIGIT_BYTES: [u64; 16] = {
    let mut bytes = [0; 16];
    let mut digits = 1;
    while digits <= DIGITS {
        bytes[digits] = u64::MAX << (64 - 8 * digits);
        digits += 1;
    }
    bytes
};

/// By digit count, the smallest number without a leading zero.
const SMALLEST: [u32; 16] = {
    let mut smallest = [0; 16];
    let mut digits = 2;
    while digits <= DIGITS {
        smallest[digits] = 10_u32.pow(digits as u32 - 1);
        digits += 1;
    }
    smallest
};

/// Parses numbers of up to eight digits, starting at `from`. Either all are followed by `,` or all
/// by `, `. Returns the offset of the first unparsed number. Unusual input and the end of the body
/// are left to the caller.
pub(super) fn read(body: &[u8], from: usize, ids: &mut Vec<u32>) -> usize {
    // The word that ends with the first number must lie within the body.
    if from < DIGITS {
        return from;
    }

    let rest = &body[from..];
    let first = rest.iter().take_while(|byte| byte.is_ascii_digit());
    match rest.get(first.count() + 1) {
        Some(b' ') => read_gaps::<2>(body, from, ids),
        _ => read_gaps::<1>(body, from, ids),
    }
}

/// A mask with one bit for each byte of the block that is a digit.
fn digits(block: &[u8; BLOCK]) -> u64 {
    const HIGH: u64 = 0x8080_8080_8080_8080;
    let (words, _) = block.as_chunks::<8>();
    let bits = words.iter().enumerate().map(|(index, word)| {
        let values = u64::from_le_bytes(*word) ^ ZEROS;
        // Values of ten and more carry into the high bit, and no further.
        let others = ((values & !HIGH) + 0x7676_7676_7676_7676) | values;
        // Pack the eight high bits into one byte.
        let digits = (!others & HIGH) >> 7;
        (digits.wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * index)
    });
    bits.fold(0, |all, bits| all | bits)
}

/// `GAP` is the length of the separator: `,` or `, `.
#[inline]
fn read_gaps<const GAP: usize>(body: &[u8], from: usize, ids: &mut Vec<u32>) -> usize {
    let mut block_offset = from;
    // The offset of the first number that has not been read.
    let mut start = from;
    // 1 if the byte before the block is a digit, and 1 if that byte ends a number.
    let mut digit_before = 0;
    let mut end_before = 0;
    let mut read = [0; BLOCK];

    while let Some(block) = block_from(body, block_offset) {
        let digits = digits(block);
        // With a one-byte separator, every non-digit ends a number, possibly an empty one.
        let (mut ends, stray) = match GAP {
            1 => (!digits, 0),
            _ => {
                let ends = !digits & (digits << 1 | digit_before);
                let gaps = ends | ends << 1 | end_before;
                digit_before = digits >> 63;
                end_before = ends >> 63;
                (ends, !digits & !gaps)
            }
        };

        // The faults of all numbers in the block are combined without a branch.
        let block_start = start;
        let mut wrong_gaps = 0;
        let mut lengths = 0;
        let mut padded = 0;
        let mut count = 0;
        while ends != 0 {
            let end = block_offset + ends.trailing_zeros() as usize;
            ends &= ends - 1;

            // The number's last eight bytes, and the two bytes after them.
            let around = body.get(end - DIGITS..);
            let Some(around) = around.and_then(|bytes| bytes.first_chunk::<{ DIGITS + 2 }>())
            else {
                return block_start;
            };
            let [a, b, c, d, e, f, g, h, gap @ ..] = *around;
            let length = end.wrapping_sub(start);
            let word = u64::from_le_bytes([a, b, c, d, e, f, g, h]) ^ ZEROS;
            let id = number(word & DIGIT_BYTES[length % 16]);

            wrong_gaps |= match GAP {
                1 => u16::from(gap[0] ^ b','),
                _ => u16::from_le_bytes(gap) ^ u16::from_le_bytes(*b", "),
            };
            // Length 0 sets all bits.
            lengths |= length.wrapping_sub(1);
            padded |= id.wrapping_sub(SMALLEST[length % 16]);

            read[count % BLOCK] = id;
            count += 1;
            start = end + GAP;
        }

        // Numbers are below 10^8, so the high bit of `padded` means that a subtraction wrapped: a
        // number has a leading zero.
        if stray != 0 || wrong_gaps != 0 || lengths >= DIGITS || padded >> 31 != 0 {
            return block_start;
        }
        ids.extend_from_slice(&read[..count % BLOCK]);
        block_offset += BLOCK;
    }
    start
}

#[inline]
fn block_from(body: &[u8], offset: usize) -> Option<&[u8; BLOCK]> {
    body.get(offset..)?.first_chunk()
}

/// The value of eight digits, the first digit in the lowest byte.
#[inline]
fn number(digits: u64) -> u32 {
    // Combines digits in pairs, then fours, then all. Non-digit bytes may overflow.
    let add_up =
        |values: u64, base: u64, bits: u32| values.wrapping_mul(base).wrapping_add(values >> bits);
    let pairs = add_up(digits, 10, 8) & 0x00ff_00ff_00ff_00ff;
    let fours = add_up(pairs, 100, 16) & 0x0000_ffff_0000_ffff;
    (add_up(fours, 10_000, 32) & 0xffff_ffff) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The list's numbers, parsed one by one.
    fn one_by_one(text: &str) -> Vec<u32> {
        let numbers = text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty());
        numbers.map(|number| number.parse().unwrap()).collect()
    }

    fn number_text() -> impl Strategy<Value = String> {
        (any::<u32>(), 0..32_u32).prop_map(|(id, shift)| (id >> shift).to_string())
    }

    proptest! {
        #[test]
        fn fast_decimal_parser_reads_only_complete_valid_numbers(
            numbers in prop::collection::vec(number_text(), 0..300),
            gap in prop_oneof![Just(","), Just(", "), Just(" ,")],
            damage in prop::option::weighted(0.5, (any::<prop::sample::Index>(), any::<u8>())),
            lead in 0..70_usize,
        ) {
            let lead = " ".repeat(lead);
            let mut body = format!("{lead}{}]", numbers.join(gap)).into_bytes();
            let list = lead.len()..body.len() - 1;
            if let Some((position, byte)) = damage
                && !list.is_empty()
            {
                body[list.start + position.index(list.len())] = byte;
            }

            let mut ids = vec![7];
            let end = read(&body, lead.len(), &mut ids);

            let text = std::str::from_utf8(&body[lead.len()..end]).unwrap();
            prop_assert_eq!(&ids[1..], one_by_one(text));
            prop_assert!(text.is_empty() || text.trim_end().ends_with(','), "{}", text);
            let padded = |number: &str| number.len() > 1 && number.starts_with('0');
            let bare = text.replace(' ', "");
            prop_assert!(!bare.contains(",,") && !bare.split(',').any(padded), "{}", text);
        }
    }

    #[test]
    fn fast_decimal_parser_covers_most_of_a_plain_list() {
        for gap in [",", ", "] {
            let numbers: Vec<String> = (0..2000_u32).map(|n| (n * 77).to_string()).collect();
            let body = format!("12345678{}]", numbers.join(gap));
            let mut ids = Vec::new();
            read(body.as_bytes(), 8, &mut ids);
            assert!(ids.len() > 1980, "{} of {gap:?}", ids.len());
            assert_eq!(
                ids,
                (0..ids.len() as u32).map(|n| n * 77).collect::<Vec<_>>()
            );
        }
    }
}
