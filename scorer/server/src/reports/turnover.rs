//! Sizes an engine's estimated routes so that they last as long as its cache holds their prompts.
//!
//! Both drop what was least recently used, but routes count keys, and the cache counts tokens. A key
//! can stand for any number of tokens, so their ratio is measured on the engine's finished requests.
//! An unforeseen miss adds tokens without keys, which shrinks the routes. An unforeseen hit does the
//! opposite. Only a ratio is kept, so it does not matter which of the requests a scorer hears of.

use parking_lot::Mutex;
use proto_api::DEFAULT_ROUTE_CAPACITY;
use quick_cache::unsync::Cache;

const CACHES_MAX: usize = 16_384;

/// With fewer reported tokens than this share of the cache, the ratio is not known.
const FILL_MIN: f64 = 0.25;

/// A few prompts always fit, whatever callers have reported.
const KEYS_MIN: u32 = 128;

/// The cache that a route stands for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct EngineCache {
    pub(super) address: String,
    pub(super) rank: u32,
    /// 0 if the size is unknown.
    pub(super) tokens: u32,
}

/// What one finished request has added to an engine's routes, and to its cache.
#[derive(Debug, Clone, Copy)]
pub(super) struct Addition {
    pub(super) keys: u32,
    pub(super) tokens: u32,
}

#[derive(Debug)]
pub(super) struct Turnover(Mutex<Cache<EngineCache, Totals>>);

/// Moving sums over about the tokens that fill the cache once.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    keys: f64,
    tokens: f64,
}

impl Default for Turnover {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(CACHES_MAX)))
    }
}

impl Turnover {
    pub(super) fn add(&self, cache: EngineCache, addition: Addition) {
        if cache.tokens == 0 {
            return;
        }
        let new_tokens = f64::from(addition.tokens.min(cache.tokens));
        let decay = (-new_tokens / f64::from(cache.tokens)).exp();

        let mut caches = self.0.lock();
        let before = caches.get(&cache).copied().unwrap_or_default();
        let totals = Totals {
            keys: before.keys * decay + f64::from(addition.keys),
            tokens: before.tokens * decay + new_tokens,
        };
        caches.insert(cache, totals);
    }

    /// The keys that the routes to this cache should keep.
    pub(super) fn capacity(&self, cache: &EngineCache) -> u32 {
        let size = f64::from(cache.tokens);
        let totals = self.0.lock().get(cache).copied();
        let Some(totals) = totals.filter(|totals| totals.tokens >= FILL_MIN * size) else {
            return DEFAULT_ROUTE_CAPACITY;
        };

        let fitting_keys = (size * totals.keys / totals.tokens).round() as u32;
        fitting_keys.clamp(KEYS_MIN, DEFAULT_ROUTE_CAPACITY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the capacity after so many equal requests, at a cache of 100,000 tokens.
    fn serve(turnover: &Turnover, address: &str, requests: u32, keys: u32, tokens: u32) -> u32 {
        let cache = EngineCache {
            address: address.to_owned(),
            rank: 0,
            tokens: 100_000,
        };
        for _ in 0..requests {
            turnover.add(cache.clone(), Addition { keys, tokens });
        }
        turnover.capacity(&cache)
    }

    #[test]
    fn route_capacity_follows_each_engines_keys_per_token() {
        let turnover = Turnover::default();

        let at_first = serve(&turnover, "a", 2, 50, 10_000);
        let of_documents = serve(&turnover, "a", 100, 50, 10_000);
        let of_chats = serve(&turnover, "b", 1_000, 20, 500);
        let after_change = serve(&turnover, "a", 1_000, 20, 500);

        assert_eq!(at_first, DEFAULT_ROUTE_CAPACITY);
        assert_eq!((of_documents, of_chats), (500, 4_000));
        assert!((3_900..=4_000).contains(&after_change), "{after_change}");
    }

    #[test]
    fn route_capacity_recovers_from_a_wrong_usage_within_one_fill_of_the_cache() {
        let turnover = Turnover::default();
        serve(&turnover, "a", 1_000, 20, 500);

        let after_many = serve(&turnover, "b", 100, 0, u32::MAX);
        serve(&turnover, "a", 1, 0, u32::MAX);
        let recovered = serve(&turnover, "a", 200, 20, 500);

        assert_eq!(after_many, KEYS_MIN);
        assert!((2_500..=4_000).contains(&recovered), "{recovered}");
    }
}
