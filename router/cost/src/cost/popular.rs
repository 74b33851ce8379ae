//! Finds out whether the prompt begins with a prefix that needs more engines than it has.
//!
//! A copy of such a prefix serves many conversations. If one request had to pay for all of it, a long system
//! prompt would stay on one crowded engine while the others idle.

use super::mean;
use crate::candidate::Candidate;

#[derive(Debug, Clone, Copy)]
pub(super) struct PopularPrefix {
    pub(super) tokens: f64,
    /// The conversations that share the price of a copy. More than 1.
    pub(super) payers: f64,
}

impl PopularPrefix {
    pub(super) fn find(candidates: &[Candidate]) -> Option<Self> {
        let local = || candidates.iter().filter(|candidate| candidate.is_local());
        let sharing = || local().map(|candidate| candidate.sharing);
        let used = sharing().filter(|sharing| sharing.users > 0.0);
        let tokens = used.map(|sharing| sharing.tokens).min()?;

        let users: f64 = sharing().map(|sharing| sharing.users).sum();
        let holders = local()
            .filter(|candidate| candidate.reusable_tokens > tokens / 2)
            .count() as f64;
        let conversations_per_engine = mean(sharing().map(|sharing| sharing.conversations));

        // The holders get their even share of all conversations from this prefix alone.
        let needs_more_engines = users > 1.0 && users >= holders * conversations_per_engine;
        needs_more_engines.then(|| Self {
            tokens: tokens.into(),
            payers: users,
        })
    }
}
