//! The prompts that were sent to one endpoint, as prefix hashes.
//!
//! An engine announces a prefix some time after computing it, and the index may be new, partial or
//! unavailable. The prompts sent to the engine then indicate what it holds.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use memchr::{memmem, memrchr};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::multimodal::MEDIA_BYTES;

/// Shorter prefixes are not hashed.
const PREFIX_BYTES_MIN: usize = 256;

/// Each hashed prefix is longer than the one before by 1 / `STEP_PARTS`.
const STEP_PARTS: usize = 8;

/// How long a computed prompt counts where the index cannot say what an engine holds.
pub(crate) const PROMPT_TTL: Duration = Duration::from_secs(10 * 60);

/// The most prompts that one request evicts, which bounds its latency.
const EVICTIONS_MAX: usize = 4;

/// Bytes at the end of the first question that identify a conversation.
const OPENING_BYTES: usize = 256;

/// The hash of a prompt's first `bytes`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrefixHash {
    bytes: usize,
    hash: u64,
}

/// Hashes of a prompt's prefixes, each at least an eighth longer than the one before, and of the
/// whole prompt: about 80 hashes for 4 MiB. Only the end of each media string is read. The hashes
/// depend on the model.
pub(crate) fn prefix_hashes(
    model: &str,
    body: &[u8],
    prompt_at: &Range<usize>,
    media: &[Range<usize>],
) -> Vec<PrefixHash> {
    let mut hashes = Vec::new();
    let (mut hasher, mut bytes, mut next) = (Xxh3::new(), 0, PREFIX_BYTES_MIN);
    hasher.update(model.as_bytes());
    let mut hash = |mut piece: &[u8]| {
        while !piece.is_empty() {
            let (now, later) = piece.split_at(piece.len().min(next - bytes));
            hasher.update(now);
            bytes += now.len();
            if bytes == next {
                let hash = hasher.digest();
                hashes.push(PrefixHash { bytes, hash });
                next += PREFIX_BYTES_MIN.max(bytes / STEP_PARTS);
            }
            piece = later;
        }
    };
    let mut hashed_to = prompt_at.start;
    let within = |medium: &&Range<usize>| prompt_at.contains(&medium.start);
    for medium in media.iter().filter(within) {
        hash(&body[hashed_to..medium.start]);
        hashed_to = medium.end - MEDIA_BYTES;
    }
    hash(&body[hashed_to..prompt_at.end]);
    if hashes.last().is_some_and(|last| last.bytes < bytes) {
        let hash = hasher.digest();
        hashes.push(PrefixHash { bytes, hash });
    }
    hashes
}

/// A shared prefix ends somewhere between two hashes. If the index knows a prefix that ends in that
/// range, it is assumed to be the same one. Otherwise every request of a burst would seem to
/// compute the difference again, and too many would queue at the endpoint that the index names.
pub(crate) fn rounded_up(sent_share: f64, indexed_share: f64) -> f64 {
    let next_hash = sent_share + sent_share / STEP_PARTS as f64;
    match (sent_share..next_hash).contains(&indexed_share) {
        true => indexed_share,
        false => sent_share,
    }
}

/// A number that all turns of a conversation have in common, from the end of its first
/// question; `None` where the prompt is not a list of messages.
pub(crate) fn conversation_seed(prompt: &[u8]) -> Option<u64> {
    // Quotes within a text are escaped, so this is a role.
    let answer = memmem::find(prompt, br#""assistant""#).unwrap_or(prompt.len());
    let end = memrchr(b'}', &prompt[..answer])?;
    Some(xxh3_64(&prompt[end.saturating_sub(OPENING_BYTES)..end]))
}

/// Lengths are not stored: they come from the prompt that is compared with these hashes.
pub(crate) fn hashes_of(prompt: &[PrefixHash]) -> Vec<u64> {
    prompt.iter().map(|prefix| prefix.hash).collect()
}

#[derive(Debug, Default)]
struct Prefix {
    /// Prompts with this prefix that are not computed yet.
    in_flight: u32,
    /// When the engine last computed it.
    computed_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct SentPrompts {
    prefixes: HashMap<u64, Prefix>,
    /// Oldest first.
    computed: VecDeque<(Instant, Vec<u64>)>,
    /// Hashes in `computed`.
    computed_hashes: usize,
    /// When the engine's process started, in Unix milliseconds, if reported.
    process_start_ms: Option<u64>,
    /// Prompts computed before this time are no longer cached.
    restarted_at: Option<Instant>,
}

impl SentPrompts {
    /// Whether any of a prompt may be known. Cheap: most endpoints know none.
    pub(crate) fn may_know(&self, prompt: &[PrefixHash]) -> bool {
        let shortest = prompt.first();
        shortest.is_some_and(|prefix| self.prefixes.contains_key(&prefix.hash))
    }

    /// The share of a prompt that is in flight, or was computed within `age`.
    pub(crate) fn share(&self, prompt: &[PrefixHash], now: Instant, age: Duration) -> f64 {
        let counts = |at: Instant| {
            now.duration_since(at) <= age && self.restarted_at.is_none_or(|restart| at > restart)
        };
        // An engine that has a prompt has its prefixes too.
        let known = prompt.partition_point(|prefix| {
            let known = self.prefixes.get(&prefix.hash);
            known.is_some_and(|known| known.in_flight > 0 || known.computed_at.is_some_and(counts))
        });
        match (known.checked_sub(1), prompt.last()) {
            (Some(longest), Some(whole)) => prompt[longest].bytes as f64 / whole.bytes as f64,
            _ => 0.0,
        }
    }

    /// Notes which process answers at the endpoint: a new one has an empty cache.
    pub(crate) fn note_process(&mut self, start_ms: Option<u64>, now: Instant) {
        if start_ms.is_none() || start_ms == self.process_start_ms {
            return;
        }
        if self.process_start_ms.is_some() {
            self.restarted_at = Some(now);
        }
        self.process_start_ms = start_ms;
    }

    pub(crate) fn process_start_ms(&self) -> Option<u64> {
        self.process_start_ms
    }

    pub(crate) fn sent(&mut self, prompt: &[u64]) {
        for hash in prompt {
            self.prefixes.entry(*hash).or_default().in_flight += 1;
        }
    }

    /// Marks a sent prompt as computed, and evicts old prompts beyond `hashes_max`.
    pub(crate) fn computed(&mut self, prompt: Vec<u64>, now: Instant, hashes_max: usize) {
        self.change(&prompt, |prefix| {
            prefix.in_flight -= 1;
            prefix.computed_at = Some(now);
        });
        self.computed_hashes += prompt.len();
        self.computed.push_back((now, prompt));
        for _ in 0..EVICTIONS_MAX {
            if self.computed_hashes > hashes_max || !self.remembers_all(now) {
                self.evict_oldest();
            }
        }
    }

    /// The engine will not compute the prompt.
    pub(crate) fn refused(&mut self, prompt: &[u64]) {
        self.change(prompt, |prefix| prefix.in_flight -= 1);
    }

    /// Whether any computed prompt still counts.
    pub(crate) fn remembers_any(&self, now: Instant) -> bool {
        let newest = self.computed.back();
        newest.is_some_and(|(at, _)| now.duration_since(*at) <= PROMPT_TTL)
    }

    fn remembers_all(&self, now: Instant) -> bool {
        let oldest = self.computed.front();
        oldest.is_none_or(|(at, _)| now.duration_since(*at) <= PROMPT_TTL)
    }

    fn evict_oldest(&mut self) {
        let Some((at, prompt)) = self.computed.pop_front() else {
            return;
        };
        self.computed_hashes -= prompt.len();
        // A later prompt may have the same prefixes.
        self.change(&prompt, |prefix| {
            prefix.computed_at = prefix.computed_at.filter(|last| *last != at);
        });
    }

    fn change(&mut self, prompt: &[u64], change: impl Fn(&mut Prefix)) {
        for hash in prompt {
            let Entry::Occupied(mut known) = self.prefixes.entry(*hash) else {
                continue;
            };
            change(known.get_mut());
            if known.get().in_flight == 0 && known.get().computed_at.is_none() {
                known.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn hashes(text: &str) -> Vec<PrefixHash> {
        prefix_hashes("m", text.as_bytes(), &(0..text.len()), &[])
    }

    fn numbered(n: usize) -> Vec<PrefixHash> {
        hashes(&format!("{n:0>600}"))
    }

    fn compute(sent: &mut SentPrompts, n: usize, now: Instant, hashes_max: usize) {
        let prompt = hashes_of(&numbered(n));
        sent.sent(&prompt);
        sent.computed(prompt, now, hashes_max);
    }

    #[test]
    fn a_computed_prompt_is_remembered_for_a_bounded_time() {
        let now = Instant::now();
        let mut sent = SentPrompts::default();
        sent.sent(&hashes_of(&numbered(0)));
        assert!(sent.share(&numbered(0), now, SECOND) > 0.9);
        sent.refused(&hashes_of(&numbered(0)));
        assert!(!sent.may_know(&numbered(0)) && sent.prefixes.is_empty());
        compute(&mut sent, 1, now, 1_000);
        let share = |after: Duration, age| sent.share(&numbered(1), now + after, age);
        assert!(share(SECOND, SECOND) > 0.9);
        assert!(share(2 * SECOND, SECOND) < 0.1);
        assert!(share(2 * SECOND, PROMPT_TTL) > 0.9);
        let later = now + PROMPT_TTL + SECOND;
        assert!(!sent.remembers_any(later));
        compute(&mut sent, 2, later, 1_000);
        assert!(!sent.prefixes.contains_key(&numbered(1)[2].hash));
    }

    #[test]
    fn the_oldest_prompts_go_first_and_leave_what_later_ones_share() {
        let now = Instant::now();
        let mut sent = SentPrompts::default();
        for n in 0..100 {
            let at = now + SECOND * u32::try_from(n).unwrap();
            compute(&mut sent, n, at, 30);
        }
        assert_eq!((sent.computed.len(), sent.computed_hashes), (10, 30));
        // The first two prefixes are all zeros.
        assert_eq!(sent.prefixes.len(), 2 + 10);
        let share = |n| sent.share(&numbered(n), now + 100 * SECOND, PROMPT_TTL);
        assert!(share(90) > 0.99 && share(89) < 0.9);
    }

    #[test]
    fn a_new_process_has_an_empty_cache() {
        let now = Instant::now();
        let mut sent = SentPrompts::default();
        let share = |sent: &SentPrompts| sent.share(&numbered(0), now + SECOND, PROMPT_TTL);
        compute(&mut sent, 0, now, 1_000);
        for start_ms in [None, Some(7), None, Some(7)] {
            sent.note_process(start_ms, now + SECOND);
            assert!(share(&sent) > 0.9, "{start_ms:?}");
        }
        sent.note_process(Some(8), now + SECOND);
        assert!(share(&sent) < 0.1);
        compute(&mut sent, 0, now + 2 * SECOND, 1_000);
        assert!(sent.share(&numbered(0), now + 2 * SECOND, SECOND) > 0.9);
    }

    #[test]
    fn texts_have_the_hashes_of_what_they_share() {
        let long = |end: &str| "Never delete a file. ".repeat(50_000) + end;
        let [one, same, longer] = ["a", "a", "b and more"].map(|end| hashes(&long(end)));
        let shared = |other: &[PrefixHash]| {
            let pairs = one.iter().zip(other);
            pairs.filter(|(one, other)| one.hash == other.hash).count()
        };
        assert_eq!(shared(&same), one.len());
        assert_eq!(shared(&longer), one.len() - 1);
        assert!(one.len() < 80, "{}", one.len());
        let other_model = prefix_hashes("n", long("a").as_bytes(), &(0..300), &[]);
        assert_eq!(shared(&other_model), 0);
        assert!(hashes(&"x".repeat(PREFIX_BYTES_MIN - 1)).is_empty());
    }

    #[test]
    fn of_a_picture_only_the_end_is_read() {
        let with = |picture: &str| {
            let text = format!(
                "{}{picture}{}",
                "before ".repeat(100),
                "behind ".repeat(100)
            );
            let medium = 700..700 + picture.len();
            let hashes = prefix_hashes("m", text.as_bytes(), &(0..text.len()), from_ref(&medium));
            hashes
                .last()
                .map(|whole| (whole.bytes, whole.hash))
                .unwrap()
        };
        let picture = "A".repeat(100_000);
        assert_eq!(with(&picture).0, 1_400 + MEDIA_BYTES);
        assert_eq!(with(&picture), with(&format!("B{}", &picture[1..])));
        assert_ne!(with(&picture), with(&format!("{}B", &picture[1..])));
    }

    #[test]
    fn all_turns_of_a_conversation_have_one_seed() {
        let seed = |prompt: &str| conversation_seed(prompt.as_bytes());
        let first =
            r#"{"role":"system","content":"Be an \"assistant\"."},{"role":"user","content":"Hi"}"#;
        let opening = seed(&format!("[{first}]"));
        let next = r#"{"role":"assistant","content":"Hello"},{"role":"user","content":"Why?"}"#;
        assert_eq!(seed(&format!("[{first}, {next}]")), opening);
        assert_eq!(seed(&format!("[{first},{next},{next}]")), opening);
        assert_ne!(seed(&format!("[{next}]")), opening);
        assert_ne!(seed(&format!("[{}]", first.replace("Hi", "Ho"))), opening);
        assert!(opening.is_some() && seed("[]").is_none() && seed(r#""Hi""#).is_none());
    }
}
