//! Which requests' token ids are compared with an engine's, and how a difference is described.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use common_server::metrics::{Counters, Registry};
use proto_model::TokenId;
use scorer_prompt::{Engine, LoadedModel};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::models::Models;

/// An engine as a finding names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EngineAddressAndVersion {
    address: SocketAddr,
    version: Engine,
}

impl EngineAddressAndVersion {
    pub(crate) fn new(address: SocketAddr, version: Engine) -> Self {
        Self { address, version }
    }
}

/// Where a model's template is from, for a finding.
pub(crate) fn template_of(models: &Models, model: &str, loaded: &LoadedModel) -> String {
    let catalog = models.catalog();
    let configured = catalog.find(model);
    let source = configured.and_then(|(model, _)| model.source.as_ref());
    match source.and_then(|source| source.options.chat_template.as_ref()) {
        Some(_) => "models[].chat_template".to_owned(),
        None => loaded.directory.display().to_string(),
    }
}

/// The first position where a request's token ids differ from the engine's. Reveals nothing of the
/// prompt except the two tokens at that position.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TokenMismatch {
    identified: EngineAddressAndVersion,
    template: String,
    /// The length of the common prefix.
    same: usize,
    /// The token after the common prefix; `None` if the ids end there.
    ours: Option<TokenId>,
    theirs: Option<TokenId>,
}

impl TokenMismatch {
    /// `None` if the ids are equal.
    pub(crate) fn first(
        ours: &[TokenId],
        theirs: &[TokenId],
        identified: EngineAddressAndVersion,
        template: String,
    ) -> Option<Self> {
        let same = ours.iter().zip(theirs).take_while(|(a, b)| a == b).count();
        let ours = ours.get(same).copied();
        let theirs = theirs.get(same).copied();
        (ours != theirs).then_some(Self {
            identified,
            template,
            same,
            ours,
            theirs,
        })
    }
}

impl fmt::Display for TokenMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = |token: Option<TokenId>| {
            token.map_or_else(|| "its end".to_owned(), |id| id.to_string())
        };
        write!(
            f,
            "token {} of a request is {} by the template of {}, and {} at the engine {} ({})",
            self.same,
            token(self.ours),
            self.template,
            token(self.theirs),
            self.identified.address,
            self.identified.version,
        )
    }
}

/// Samples requests for comparison and counts the results.
#[derive(Debug)]
pub(crate) struct TokenComparisonSampler {
    share: f64,
    requests: AtomicU64,
    /// One comparison at a time.
    comparing: Semaphore,
    compared: Counters<1>,
}

impl TokenComparisonSampler {
    pub(crate) fn new(share: f64) -> Self {
        Self {
            share,
            requests: AtomicU64::new(0),
            comparing: Semaphore::new(1),
            compared: Counters::default(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.declare_as(
            "kvatlas_scorer_engine_comparisons",
            "Requests whose token ids were compared with an engine's, by result",
            self.compared.clone(),
        );
    }

    /// Whether the next request is compared: one in `1 / share`, evenly spaced.
    pub(super) fn sample(&self) -> bool {
        if self.share <= 0.0 {
            return false;
        }
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        // Exact up to 2^53 requests.
        let due = |number: u64| (number as f64 * self.share).floor();
        due(number + 1) > due(number)
    }

    /// `None` while another comparison is under way.
    pub(crate) fn try_begin(&self) -> Option<SemaphorePermit<'_>> {
        self.comparing.try_acquire().ok()
    }

    pub(crate) fn count(&self, result: &'static str) {
        self.compared.get_or_create(&[("result", result)]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_sampling_matches_the_configured_share() {
        for (share, drawn) in [(0.0, 0), (0.01, 10), (0.5, 500), (1.0, 1000)] {
            let comparisons = TokenComparisonSampler::new(share);
            assert_eq!(
                (0..1000).filter(|_| comparisons.sample()).count(),
                drawn,
                "{share}"
            );
        }
    }

    #[test]
    fn the_first_different_token_is_found() {
        let identified =
            EngineAddressAndVersion::new("127.0.0.1:1".parse().unwrap(), Engine::default());
        let first = |ours: &[TokenId], theirs: &[TokenId]| {
            let found = TokenMismatch::first(ours, theirs, identified, String::new())?;
            Some((found.same, found.ours, found.theirs))
        };
        assert_eq!(first(&[1, 2], &[1, 2]), None);
        assert_eq!(first(&[1, 2, 3], &[1, 4, 3]), Some((1, Some(2), Some(4))));
        assert_eq!(first(&[1], &[1, 4]), Some((1, None, Some(4))));
    }
}
