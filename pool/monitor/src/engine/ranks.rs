//! How an engine wants its data-parallel ranks named in `x-data-parallel-rank`.
//!
//! Most engines count from 0 behind their address. An engine that refuses such a number gets its
//! global numbers. If it refuses those too, no rank is named for a while, or until its ranks change.

use std::ops::Range;
use std::time::Duration;

use common_engine::RankHeaderApiGroup;
use tokio::time::Instant;

use super::{Engine, ObservedEngineProcess};

/// How long no rank is named to an engine that has refused every numbering.
const REFUSED_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct RankNumbering {
    is_global: bool,
    /// The engine has served a request that named a rank in this way.
    is_proven: bool,
    refused_at: Option<Instant>,
    changed_at: Option<Instant>,
    /// A route that has had requests, and on which the engine ignores the header.
    route_without_rank: Option<RankHeaderApiGroup>,
}

impl RankNumbering {
    /// Requests that are on their way may still name a rank that is gone.
    pub(super) fn after_change() -> Self {
        Self {
            changed_at: Some(Instant::now()),
            ..Self::default()
        }
    }
}

impl ObservedEngineProcess {
    /// The ranks behind the engine's address. Empty if only its metrics tell them.
    pub(super) fn present_ranks(&self) -> Range<u32> {
        let of_identity = || Some(self.identity.as_ref()?.ranks.clone());
        self.rank_count
            .remaining()
            .or_else(of_identity)
            .unwrap_or_default()
    }
}

impl Engine {
    /// The number by which a request names `rank`, of which `first` is the engine's lowest. `None`
    /// if the engine refuses such requests.
    pub fn rank_number(&self, rank: u32, first: u32) -> Option<u32> {
        let numbering = self.numbering.lock();
        let is_recent = |refused_at: Instant| refused_at.elapsed() < REFUSED_FOR;
        if numbering.refused_at.is_some_and(is_recent) {
            None
        } else if numbering.is_global {
            Some(rank)
        } else {
            rank.checked_sub(first)
        }
    }

    /// Whether the engine has served a request that named a rank.
    pub fn accepts_ranks(&self) -> bool {
        self.numbering.lock().is_proven
    }

    /// A request that named a rank has got 400, and was not repeated without it. If the engine has taken
    /// ranks before, either the request is bad or the rank is gone.
    pub fn rank_may_be_refused(&self, sent_at: Instant) {
        if self.accepts_ranks() {
            self.doubt_ranks();
        } else {
            self.rank_refused(sent_at);
        }
    }

    /// A request names no rank, because the engine would ignore it on this route.
    pub fn sent_without_rank(&self, route: RankHeaderApiGroup) {
        // The Responses API was the last to read the header, so its upgrade mends the other routes too.
        let mut numbering = self.numbering.lock();
        if numbering.route_without_rank != Some(RankHeaderApiGroup::Responses) {
            numbering.route_without_rank = Some(route);
        }
    }

    pub(crate) fn route_without_rank(&self) -> Option<RankHeaderApiGroup> {
        self.numbering.lock().route_without_rank
    }

    pub fn rank_accepted(&self) {
        self.numbering.lock().is_proven = true;
    }

    /// The engine has refused a request because it named a rank. Requests that were sent with an
    /// older numbering change nothing.
    pub fn rank_refused(&self, sent_at: Instant) {
        let first_rank = self.last_load().and_then(|load| load.rank_numbers().next());
        let mut numbering = self.numbering.lock();
        if numbering
            .changed_at
            .is_some_and(|changed_at| changed_at > sent_at)
        {
            return;
        }

        // If the first rank is 0, the global numbers are the ones that were just refused.
        let is_global = !numbering.is_global && first_rank != Some(0);
        *numbering = RankNumbering {
            is_global,
            is_proven: false,
            changed_at: Some(Instant::now()),
            refused_at: (!is_global).then(Instant::now),
            route_without_rank: numbering.route_without_rank,
        };
        drop(numbering);
        self.doubt_ranks();

        let next = if is_global {
            "ranks are named by their global numbers"
        } else {
            "no rank is named for a minute"
        };
        let endpoint = self.endpoint.name.as_str();
        tracing::warn!(
            endpoint,
            "the engine has rejected x-data-parallel-rank: {next}"
        );
    }
}
