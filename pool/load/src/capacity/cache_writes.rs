//! Follows how fast an engine fills its cache, from its counters of computed and generated tokens.

use std::time::Duration;

use super::Counters;

/// A turnover is measured to one part in so many.
const PARTS: usize = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct CacheFillRate {
    /// The seconds since each of the last times that another part of the cache was full, the newest first.
    marks: [Option<f32>; PARTS + 1],
    /// The tokens since the newest mark.
    tokens: f64,
}

impl CacheFillRate {
    /// `cache_tokens` and `cache_blocks` are 0 if the engine does not report them.
    pub(super) fn note(
        &mut self,
        gained: &Counters,
        cache_tokens: f64,
        cache_blocks: u32,
        elapsed: Duration,
    ) {
        if cache_tokens == 0.0 {
            return;
        }
        for seconds in self.marks.iter_mut().flatten() {
            *seconds += elapsed.as_secs_f32();
        }

        // A request's last block is not full. The engine uses it again first, so it evicts nothing.
        let unfilled = match cache_blocks {
            0 => 0.0,
            blocks => gained.prefills * cache_tokens / f64::from(blocks),
        };

        let part = cache_tokens / PARTS as f64;
        self.tokens += (gained.computed_tokens + gained.output_tokens - unfilled).max(0.0);
        let new_marks = ((self.tokens / part) as usize).min(self.marks.len());
        self.tokens %= part;

        // The tokens may have been written at any time since the last sample.
        self.marks.rotate_right(new_marks);
        self.marks[..new_marks].fill(Some(elapsed.as_secs_f32()));
    }

    pub(super) fn turnover(&self) -> Option<Duration> {
        Duration::try_from_secs_f32(self.marks[PARTS]?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sample has the tokens of one second, in a cache of 800.
    fn turnover_after(samples: impl IntoIterator<Item = f64>) -> Option<u64> {
        let mut writes = CacheFillRate::default();
        for tokens in samples {
            let gained = Counters {
                computed_tokens: 0.75 * tokens,
                output_tokens: 0.25 * tokens,
                ..Counters::default()
            };
            writes.note(&gained, 800.0, 0, Duration::from_secs(1));
        }
        writes.turnover().map(|turnover| turnover.as_secs())
    }

    #[test]
    fn cache_turnover_is_the_time_to_write_one_cache_of_tokens() {
        assert_eq!(turnover_after([100.0; 8]), None);
        assert_eq!(turnover_after([100.0; 50]), Some(9));
        assert_eq!(turnover_after([1e9]), Some(1));

        // A burst after an idle hour has evicted only what it had to.
        let burst = [[100.0; 50].as_slice(), &[0.0; 3_600], &[400.0]].concat();
        assert_eq!(turnover_after(burst), Some(3_606));
    }
}
