//! The engines from which another can fetch a prompt's prefix, through vLLM's `p2p` tier.
//!
//! A source that does not answer costs its request 30 s. So only engines that are up are named, and
//! never a port that refuses connections, or at which the fetching engine itself may listen.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use common_engine::EngineKind;
use router_cost::Candidate;
use router_monitor::Engine;

use crate::choose::ranks::Target;
use crate::history::in_flight::LockedRecords;
use crate::prefix::scored::ScoredPrompt;
use crate::request::ReadRequest;
use crate::{Decider, P2pSource, Routed};
use router_openai::{TransferBodies, parse_body};

/// One rank that has a prefix in host memory.
pub(crate) struct Source {
    engine: Arc<Engine>,
    rank: u32,
    port: u16,
    tokens: u32,
    block_size: u32,
}

fn can_fetch(engine: &Engine) -> bool {
    engine.peer().is_none() && engine.kind().is_none_or(|kind| kind == EngineKind::Vllm)
}

/// Whether the engine can be a source now. The `p2p` tier of vLLM 0.32 has no IPv6.
pub(crate) fn can_serve(engine: &Engine) -> bool {
    can_fetch(engine) && host(engine).is_ipv4() && engine.cause().is_none()
}

fn host(engine: &Engine) -> IpAddr {
    engine.id.address.ip().to_canonical()
}

impl ReadRequest<'_> {
    pub(crate) async fn may_fetch(&self) -> bool {
        let is_open = self.is_scored() && !self.is_routed();
        let (Some((text, _)), true, path) = (self.text(), is_open, self.path) else {
            return false;
        };
        let suits = move |body: &[u8]| TransferBodies::read(body, path).map(|it| it.suit_vllm());
        parse_body(text, suits).await == Some(true)
    }
}

impl Decider {
    /// Finds the prompt's sources among `engines`, best first. The conversation leaves the drained
    /// ones.
    pub(crate) fn find_sources(
        &self,
        may_fetch: bool,
        scored: &mut ScoredPrompt,
        engines: [&[&Arc<Engine>]; 3],
    ) {
        let mut sources = Vec::new();
        for engine in engines.into_iter().flatten() {
            if let Some(conversation) = scored
                .hashes
                .conversation
                .filter(|_| !engine.takes_requests())
            {
                let mut records = self.in_flight.lock();
                records.resume(engine, conversation, scored.prompt_tokens);
            }
            let rows = scored.holdings.rows(engine.id);
            let rows = rows.filter(|row| may_fetch && row.servable_tokens > 0);
            let rows = rows.filter(|_| can_serve(engine));
            sources.extend(rows.filter_map(|row| {
                let port = self.p2p_port(engine, row.rank);
                Some(Source {
                    engine: Arc::clone(engine),
                    rank: row.rank,
                    port: port.filter(|port| !engine.refuses_fetches_at(*port))?,
                    tokens: row.servable_tokens.min(scored.prompt_tokens),
                    block_size: row.block_size,
                })
            }));
        }
        // Equal sources share the transfers, and those with a queue get fewer. A drained one comes
        // last, because each use prolongs its drain.
        sources.sort_by_cached_key(|source| {
            let waiting = source.engine.load().map_or(0, |it| it.load.waiting);
            let drawn = u64::from(rand::random::<u16>()) * (1 + u64::from(waiting));
            let is_drained = !source.engine.takes_requests();
            (Reverse(source.tokens), is_drained, drawn)
        });
        scored.sources = sources;
    }

    pub(crate) fn offer_sources(
        &self,
        scored: &ScoredPrompt,
        targets: &[Target<'_>],
        candidates: &mut [Candidate],
        records: &mut LockedRecords<'_>,
    ) {
        let longest = scored.sources.first().map_or(0, |source| source.tokens);
        let pairs = targets.iter().zip(candidates);
        for (target, candidate) in pairs.filter(|(_, it)| it.reusable_tokens < longest) {
            if let Some(source) = self.best_source(scored, target.engine) {
                let work = records.prefill_work(&source.engine, source.rank);
                candidate.offer_source(&self.settings.policy, source.tokens, work);
            }
        }
    }

    /// The source of the chosen engine, if its candidate fetches.
    pub(crate) fn source_of(
        &self,
        scored: &ScoredPrompt,
        engine: &Engine,
        chosen: &Candidate,
    ) -> Option<P2pSource> {
        let source = (chosen.fetched_tokens > 0).then(|| self.best_source(scored, engine))??;
        source.engine.named_as_source();
        Some(P2pSource {
            engine: Arc::clone(&source.engine),
            host: host(&source.engine).to_string(),
            port: source.port,
            held_tokens: chosen.reusable_tokens,
            tokens: chosen.fetched_tokens,
        })
    }

    /// No rank of an engine fetches from another of its ranks, because a retry may omit the rank.
    fn best_source<'s>(&self, scored: &'s ScoredPrompt, engine: &Engine) -> Option<&'s Source> {
        let rows = || scored.holdings.rows(engine.id);
        let is_own_port = |port: u16| {
            let mut ranks = rows()
                .map(|row| row.rank)
                .chain(rows().next().is_none().then_some(0));
            ranks.any(|rank| self.p2p_port(engine, rank) == Some(port))
        };
        let serves = |source: &&Source| {
            let (from, to) = (host(&source.engine), host(engine));
            *source.engine != *engine
                && !(from == to && is_own_port(source.port))
                // On another machine, a loopback address is the fetching engine's own.
                && (to.is_loopback() || !from.is_loopback())
                && rows().all(|row| [0, source.block_size].contains(&row.block_size))
        };
        scored
            .sources
            .iter()
            .find(serves)
            .filter(|_| can_fetch(engine))
    }

    /// Names two engines that cannot fetch from each other, because one `p2p` port is assumed of both.
    pub fn shared_p2p_port(&self) -> Option<String> {
        let fetch = Some(&self.settings.fetch).filter(|fetch| fetch.enabled)?;
        let (roster, mut owners) = (self.engines.current(), HashMap::new());
        for engine in roster.all().filter(|engine| can_fetch(engine)) {
            let (address, http) = (engine.id.address, engine.id.address.port());
            let port = fetch.port(http);
            let other = *owners.entry((host(engine), port)).or_insert(address);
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

    fn p2p_port(&self, engine: &Engine, rank: u32) -> Option<u16> {
        let first = self.settings.fetch.port(engine.id.address.port());
        first.checked_add(rank.try_into().ok()?)
    }
}

impl Routed {
    /// For a front end that sends one body to all endpoints. llm-d's newer sidecars take the source
    /// from the body, and only if the header is there; older ones take it from the header.
    pub async fn fix_source(&mut self) {
        let transfers = self.transfers.as_deref();
        let Some((transfers, source)) = transfers.and_then(|it| Some((it, it.source.as_ref()?)))
        else {
            return;
        };
        let Some(bodies) = transfers.bodies().await else {
            return;
        };
        self.body = Some(bodies.fetching(source.params()));
        self.remove_headers.push("content-encoding");
        let (first, from) = (self.endpoints[0].id, host(&source.engine));
        self.endpoints
            .retain(|it| it.id == first || host(it) != from);
    }
}
