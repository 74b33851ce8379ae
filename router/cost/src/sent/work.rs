//! The prefill work that an endpoint has been sent lately.

use std::iter::Sum;
use std::time::Instant;

use pool_load::work;

use super::SentRequest;

/// The window of the moving average.
pub(crate) const WINDOW_SECONDS: f64 = 60.0;

/// After so many windows without a request the rates are 0, so that an idle fleet needs no engine.
const WINDOWS_MAX: f64 = 5.0;

/// Work in a second, in the unit of [`work`].
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct PrefillWorkRates {
    /// For tokens that are new to their conversation. No cache could save it.
    pub(crate) new: f64,
    /// The part of `new` for requests that continue no known context.
    pub(crate) first: f64,
    /// For the contexts that turns have continued, if none had been cached.
    pub(crate) continued: f64,
    /// The part of `continued` that was not cached, and so was computed again.
    pub(crate) lost: f64,
}

#[derive(Debug, Default)]
pub(super) struct RecentPrefillWork {
    rates: PrefillWorkRates,
    noted_at: Option<Instant>,
}

impl RecentPrefillWork {
    pub(super) fn note(&mut self, request: &SentRequest, now: Instant) {
        let prompt = f64::from(request.prompt_tokens);
        let cached = f64::from(request.cached_tokens).min(prompt);
        let continued = f64::from(request.continued_tokens).min(prompt);
        let rate = |from: f64, to: f64| work(from.min(to), to) / WINDOW_SECONDS;

        self.rates = self.at(now);
        self.rates.new += rate(cached.max(continued), prompt);
        if request.continued_tokens == 0 {
            self.rates.first += rate(cached, prompt);
        }
        self.rates.continued += rate(0.0, continued);
        self.rates.lost += rate(cached, continued);
        self.noted_at = self.noted_at.max(Some(now));
    }

    pub(super) fn at(&self, now: Instant) -> PrefillWorkRates {
        let age = now.duration_since(self.noted_at.unwrap_or(now));
        let windows = age.as_secs_f64() / WINDOW_SECONDS;
        if windows > WINDOWS_MAX {
            return PrefillWorkRates::default();
        }

        let kept = (-windows).exp();
        PrefillWorkRates {
            new: kept * self.rates.new,
            first: kept * self.rates.first,
            continued: kept * self.rates.continued,
            lost: kept * self.rates.lost,
        }
    }
}

impl Sum for PrefillWorkRates {
    fn sum<I: Iterator<Item = Self>>(rates: I) -> Self {
        rates.fold(Self::default(), |sum, more| Self {
            new: sum.new + more.new,
            first: sum.first + more.first,
            continued: sum.continued + more.continued,
            lost: sum.lost + more.lost,
        })
    }
}
