//! P2P fetching: finds the engines from which a candidate could copy a cached prefix instead of computing it.
//!
//! A source that does not answer delays the request by 30 s. So a source is skipped if its port refuses
//! connections, or if the fetching engine itself may be the one that listens there.
//!
//! A source of another version must produce the same tokens for the prefix. A source whose weights are
//! only likely to match is used while no other healthy engine has those of the fetching engine.
//!
//! vLLM 0.32 can fail its next handshake with a source that was frozen or has restarted. The
//! gateway then retries without a source after 8 s.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use common_engine::WeightsMatch;
use pool_load::Policy;
use pool_monitor::{Engine, Path, PoolSnapshot};
use router_cost::Candidate;

use super::ranks::EngineOrRank;
use crate::admit::AdmittedRequest;
use crate::decide::host_of;
use crate::filter::{EligibleEngines, can_fetch, can_serve};
use crate::memory::in_flight::LockedLedger;
use crate::prefix::{Holdings, ScoredPromptWithEngines};
use crate::{FetchSettings, P2pSource};

/// The P2P sources of one prompt.
pub(super) struct P2pSources<'a> {
    settings: &'a FetchSettings,
    holdings: &'a Holdings,
    eligible: &'a EligibleEngines,
    /// Best first.
    offers: Vec<P2pSourceCandidate<'a>>,
}

/// One rank that has a prefix of the prompt in host memory.
struct P2pSourceCandidate<'a> {
    engine: &'a Arc<Engine>,
    rank: u32,
    port: u16,
    tokens: u32,
    block_size: u32,
}

impl<'a> P2pSources<'a> {
    pub(super) fn find(
        settings: &'a FetchSettings,
        request: &AdmittedRequest<'_>,
        matched: &'a ScoredPromptWithEngines,
    ) -> Self {
        let ScoredPromptWithEngines { prompt, eligible } = matched;
        let mut sources = Self {
            settings,
            holdings: &prompt.holdings,
            eligible,
            offers: Vec::new(),
        };
        if !settings.enabled {
            return sources;
        }

        let roles = [&eligible.decode, &eligible.prefill, &eligible.drained];
        for engine in roles.into_iter().flatten() {
            if request.may_fetch {
                sources.add_offers(engine, prompt.prompt_tokens);
            }
        }

        // Equal sources share the transfers, and those with a queue get fewer. A drained one comes
        // last, because each use prolongs its drain.
        sources.offers.sort_by_cached_key(|offer| {
            let waiting = offer.engine.load().map_or(0, |sample| sample.load.waiting);
            let drawn = u64::from(rand::random::<u16>()) * (1 + u64::from(waiting));
            let is_drained = !offer.engine.takes_requests();
            (Reverse(offer.tokens), is_drained, drawn)
        });
        sources
    }

    /// Offers each candidate its best source. The cost decides whether fetching is worthwhile.
    pub(super) fn apply(
        &self,
        policy: &Policy,
        targets: &[EngineOrRank<'_>],
        candidates: &mut [Candidate],
        records: &mut LockedLedger<'_>,
    ) {
        let Some(longest) = self.offers.first() else {
            return;
        };

        for (target, candidate) in targets.iter().zip(candidates) {
            if candidate.reusable_tokens < longest.tokens
                && let Some(offer) = self.best_offer(target.engine)
            {
                let work_at_source = records.prefill_work(offer.engine, offer.rank);
                candidate.offer_source(policy, offer.tokens, work_at_source);
            }
        }
    }

    /// The source of the chosen engine, if its candidate fetches.
    pub(super) fn source_for(&self, engine: &Engine, chosen: &Candidate) -> Option<P2pSource> {
        if chosen.fetched_tokens == 0 {
            return None;
        }

        let offer = self.best_offer(engine)?;
        offer.engine.named_as_p2p_source();
        Path::fetch(offer.engine, engine).taken();

        Some(P2pSource {
            engine: Arc::clone(offer.engine),
            host: host_of(offer.engine).to_string(),
            port: offer.port,
            held_tokens: chosen.reusable_tokens,
            tokens: chosen.fetched_tokens,
        })
    }

    fn add_offers(&mut self, engine: &'a Arc<Engine>, prompt_tokens: u32) {
        for score in self.holdings.scores(engine.id) {
            if score.servable_tokens > 0
                && can_serve(engine)
                && let Some(port) = self.port(engine, score.rank)
                && !engine.refuses_fetches_at(port)
            {
                self.offers.push(P2pSourceCandidate {
                    engine,
                    rank: score.rank,
                    port,
                    tokens: score.servable_tokens.min(prompt_tokens),
                    block_size: score.block_size,
                });
            }
        }
    }

    fn best_offer(&self, reader: &Engine) -> Option<&P2pSourceCandidate<'a>> {
        if !can_fetch(reader) {
            return None;
        }

        // In a rollout the old engines have all prefixes, so a matching engine counts even without this one.
        let accepts_unsure = LazyCell::new(|| {
            reader.has_known_weights() && !self.eligible.has_other_with_weights_of(reader)
        });
        self.offers.iter().find(|offer| {
            let has_fitting_weights = match offer.engine.compare_weights(reader) {
                WeightsMatch::Same => true,
                WeightsMatch::Unsure => *accepts_unsure,
                WeightsMatch::Different => false,
            };
            has_fitting_weights
                && self.can_read(reader, offer)
                && Path::fetch(offer.engine, reader).is_usable()
        })
    }

    fn can_read(&self, reader: &Engine, offer: &P2pSourceCandidate<'_>) -> bool {
        // No rank fetches from another rank of its engine, because a retry may omit the rank.
        if **offer.engine == *reader {
            return false;
        }

        let source_host = host_of(offer.engine);
        let reader_host = host_of(reader);
        if source_host == reader_host && self.listens_at(reader, offer.port) {
            return false;
        }

        // On another machine, a loopback address is the reader's own.
        if source_host.is_loopback() && !reader_host.is_loopback() {
            return false;
        }

        let engines = [reader.id, offer.engine.id];
        if !self
            .holdings
            .render_alike(engines, offer.tokens, offer.block_size)
        {
            return false;
        }

        let mut scores = self.holdings.scores(reader.id);
        scores.all(|score| score.block_size == 0 || score.block_size == offer.block_size)
    }

    /// An engine that the index does not know is assumed to have rank 0 only.
    fn listens_at(&self, engine: &Engine, port: u16) -> bool {
        let mut ranks = self.holdings.ranks(engine.id);
        if ranks.is_empty() {
            ranks.push(0);
        }
        ranks
            .iter()
            .any(|rank| self.port(engine, *rank) == Some(port))
    }

    /// Each rank listens at the port after the previous rank's.
    fn port(&self, engine: &Engine, rank: u32) -> Option<u16> {
        let first = self.settings.port(engine.id.address.port());
        first.checked_add(rank.try_into().ok()?)
    }
}

/// Names two engines that cannot fetch from each other, because one `p2p` port is assumed of both.
pub(crate) fn shared_p2p_port(snapshot: &PoolSnapshot, settings: &FetchSettings) -> Option<String> {
    if !settings.enabled {
        return None;
    }

    let mut owners = HashMap::new();
    for engine in snapshot.all().filter(|engine| can_fetch(engine)) {
        let address = engine.id.address;
        let http = address.port();
        let port = settings.port(http);

        let other = *owners.entry((host_of(engine), port)).or_insert(address);
        if other != address {
            return Some(format!(
                "{other} and {address} share the p2p port {port}, so neither fetches from the \
                 other: give each engine of a host its own VLLM_P2P_SIDE_CHANNEL_PORT, and name \
                 it as in --set 'epp.fetch.ports=[[{http}, PORT]]'"
            ));
        }
    }
    None
}
