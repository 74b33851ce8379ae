//! Tokenises a long text in pieces, also where the tokenizer's rules show no safe cut.
//!
//! One call of the tokenizer cannot be interrupted. It takes 40 bytes for each byte of its longest
//! word, and the library keeps that memory. Some tokenizers read a whole paragraph as one word.
//!
//! Each piece is tokenised together with an overlap of the text after it. A cut is safe if the overlap
//! alone has the same ids as at the end of that piece, apart from a prefix that the tokenizer gives each
//! text. Text beyond the overlap cannot change the ids at the cut, because no added token, and no number
//! that a pattern looks through, is that long. Only white space that fills nearly a whole piece may get
//! other ids than in the whole text.

use super::tokenizer::{LONGEST_TOKEN, ModelTokenizer};
use crate::budget::Budget;
use crate::prompt::TokenizeError;

/// The tokenizer needs about half a millisecond for this much prose, and 13 ms for the worst text.
pub(super) const PIECE_BYTES: usize = 32 << 10;

const OVERLAP_BYTES: usize = LONGEST_TOKEN;

/// A longer text is tokenised in pieces.
pub(super) const WHOLE_BYTES_MAX: usize = PIECE_BYTES + OVERLAP_BYTES;

/// How far before a piece's end a cut is sought. Few vocabularies have a longer token.
const SEARCH_BYTES: usize = 512;

/// A tokenizer's prefix changes at most this many ids at the start of a text.
const PREFIX_IDS_MAX: usize = 8;

/// Trying more cuts than these takes milliseconds.
const BRIEF_TRIES: usize = 16;

/// Patterns that group digits from the right take time by the square of a number's length. A longer
/// number would also reach beyond the overlap.
const NUMBER_BYTES_MAX: usize = 1000;
const BRIEF_NUMBER_BYTES: usize = 40;

/// Where the tokenising of a text goes on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cut {
    pub(super) offset: usize,
    /// So many of the first ids of the text from `offset` on must be dropped. They stand for the
    /// tokenizer's prefix, and for text that has its ids already.
    pub(super) surplus_ids: usize,
}

impl Cut {
    pub(super) fn at(offset: usize) -> Self {
        Self {
            offset,
            surplus_ids: 0,
        }
    }
}

impl ModelTokenizer {
    /// Appends the ids of up to about [`PIECE_BYTES`] of a text that is longer than [`WHOLE_BYTES_MAX`].
    pub(super) fn encode_piece(
        &self,
        text: &str,
        budget: &Budget,
        ids: &mut Vec<u32>,
    ) -> Result<Cut, TokenizeError> {
        let with_overlap = piece_with_overlap(text);
        let all_ids = self.encode_within(with_overlap, budget)?;
        // The other tokenizers add no prefix, and their next step may be shorter than the overlap.
        let surplus_max = if self.cuts_anywhere() {
            0
        } else {
            PREFIX_IDS_MAX
        };

        for (tries, offset) in likely_cuts(with_overlap).enumerate() {
            if tries >= BRIEF_TRIES {
                budget.allow_long_step()?;
            }

            let overlap_ids = self.encode_within(&with_overlap[offset..], budget)?;
            let from_the_end = all_ids.iter().rev().zip(overlap_ids.iter().rev());
            let common_ids = from_the_end.take_while(|(one, other)| one == other).count();

            let surplus_ids = overlap_ids.len() - common_ids;
            if surplus_ids <= surplus_max.min(common_ids / 4) {
                ids.extend_from_slice(&all_ids[..all_ids.len() - common_ids]);
                return Ok(Cut {
                    offset,
                    surplus_ids,
                });
            }
        }
        Err(TokenizeError::NoCut { limit: PIECE_BYTES })
    }

    /// The ids of a text of at most [`WHOLE_BYTES_MAX`].
    pub(super) fn encode_within(
        &self,
        text: &str,
        budget: &Budget,
    ) -> Result<Vec<u32>, TokenizeError> {
        let number_bytes = if self.looks_ahead {
            let numbers = text.split(|c: char| !c.is_numeric());
            numbers.map(str::len).max().unwrap_or(0)
        } else {
            0
        };
        if number_bytes > NUMBER_BYTES_MAX {
            let limit = NUMBER_BYTES_MAX;
            return Err(TokenizeError::NumberTooLong { limit });
        }
        if number_bytes > BRIEF_NUMBER_BYTES {
            budget.allow_long_step()?;
        }

        budget.check_caller()?;
        self.encode(text).map_err(TokenizeError::Library)
    }
}

/// Ends before white space where it can, because later text may absorb any amount of that.
fn piece_with_overlap(text: &str) -> &str {
    let longest = &text[..text.floor_char_boundary(WHOLE_BYTES_MAX)];
    let trimmed = longest.trim_end();
    if trimmed.len() > 2 * OVERLAP_BYTES {
        trimmed
    } else {
        longest
    }
}

/// Offsets near a piece's end, the likeliest cut first. Most tokens begin at a space.
fn likely_cuts(text: &str) -> impl Iterator<Item = usize> {
    let latest = text.len() - OVERLAP_BYTES;
    let offsets = latest - SEARCH_BYTES..=latest;
    let offsets = offsets.rev().filter(|cut| text.is_char_boundary(*cut));

    let begins_word =
        |cut: &usize| matches!(text.as_bytes()[cut - 1..=*cut], [b'!'..=u8::MAX, b' ']);
    let last_word = offsets.clone().find(begins_word);
    last_word.into_iter().chain(offsets)
}
