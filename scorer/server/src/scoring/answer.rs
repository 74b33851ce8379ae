//! The answer: endpoints with their names and scores, best first.

mod matched;
mod row;
mod shared_names;

pub use row::Row;

pub(crate) use row::BlockFormat;
pub(crate) use shared_names::SharedAddresses;

use std::cmp::Ordering;
use std::sync::Arc;

use hashbrown::HashSet;
use proto_api::v1::{EndpointScore, ScoreResponse};
use proto_api::{Candidate, EncodedAnswer, PromptExtent, ScoreQuery, limits};
use proto_model::{Medium, Publisher};
use scorer_replica::{Content, Directory, KnownPublisher, Replicas};

use super::lookup::HolderMatch;
use crate::candidates::CandidateSet;
use crate::engines::Rendering;
use crate::settings::Weights;
use crate::trust::TrustBasis;
use crate::view::{View, Warnings};
use matched::{EndpointMatch, MatchedBlocks};

#[derive(Debug)]
pub struct Outcome {
    /// Best first.
    pub rows: Vec<Row>,
    /// The rest of the answer. Its `endpoints` are empty until they are made from `rows`.
    pub answer: ScoreResponse,
    /// The query's candidates that the answer repeats.
    pub(crate) aliases: Vec<Candidate>,
}

impl Outcome {
    /// `request_id` is the request's.
    pub fn into_response(mut self, request_id: String) -> ScoreResponse {
        let mut answer = self.take_answer(request_id);
        answer.endpoints.reserve(self.rows.len());
        for (shared, run) in self.runs() {
            let rows = run.iter().map(|row| row.identity().with(shared.clone()));
            answer.endpoints.extend(rows);
        }
        answer
    }

    pub(crate) fn into_encoded(mut self, request_id: String) -> EncodedAnswer {
        let mut answer =
            EncodedAnswer::with_capacity(self.take_answer(request_id), self.rows.len());
        for (shared, run) in self.runs() {
            answer.add_run(&shared, run.iter().map(Row::identity));
        }
        answer
    }

    /// The answer without its `endpoints`.
    pub(crate) fn take_answer(&mut self, request_id: String) -> ScoreResponse {
        let first_size = self.rows.first().map_or(0, Row::block_size);
        let is_common = self.rows.iter().all(|row| row.block_size() == first_size);
        ScoreResponse {
            request_id,
            block_size: if is_common { first_size } else { 0 },
            ..std::mem::take(&mut self.answer)
        }
    }

    /// The rows in runs that differ only in their identity, each with the fields that its rows share.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (EndpointScore, &[Row])> {
        let aliases = (!self.aliases.is_empty()).then(|| CandidateSet::new(&self.aliases));
        let runs = self
            .rows
            .chunk_by(|a, b| self.aliases.is_empty() && a.is_like(b));

        runs.map(move |run| {
            let mut shared = run[0].without_identity();
            if let Some(aliases) = &aliases
                && let Some(first) = aliases.matching(&run[0].publisher).min()
            {
                shared.candidate = self.aliases[first].to_string();
            }
            (shared, run)
        })
    }
}

/// The inputs of a score besides the matched blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScoreBasis<'a> {
    pub(crate) weights: &'a Weights,
    /// Tokens of the whole prompt, if known.
    pub(crate) prompt_tokens: Option<u32>,
    /// The number of keys, if the caller sent keys instead of tokens.
    pub(crate) keys: u32,
}

impl ScoreBasis<'_> {
    pub(super) fn score(&self, held: &MatchedBlocks, block_size: u32) -> f64 {
        let size = f64::from(block_size);
        let prompt = match self.prompt_tokens {
            Some(tokens) => f64::from(tokens),
            None => f64::from(self.keys) * size,
        };

        let weighted =
            |medium| self.weights.get(medium) * f64::from(held.reusable_on[medium as usize]) * size;
        let sum: f64 = Medium::ALL.into_iter().map(weighted).sum();
        let tail = self.weights.gpu * f64::from(held.tail_tokens);
        ((sum + tail) / prompt.max(1.0)).clamp(0.0, 1.0)
    }
}

/// One row per publisher that matched, in the order of their names.
///
/// Estimated holders are left out. So are holders that the directory does not know, which have
/// ended since the lookup.
pub(crate) fn matched_rows(
    directory: &Directory,
    found: &[HolderMatch<'_>],
    basis: &ScoreBasis<'_>,
) -> Vec<Row> {
    let row = |best: &EndpointMatch<'_>| {
        let format = BlockFormat::from(best.space);
        Row {
            held: best.held,
            score: basis.score(&best.held, format.block_size),
            ..Row::unmatched(best.known, Some(format))
        }
    };
    matched::best_of_each(directory, found, row)
}

/// The endpoints of all stores that an answer lists.
pub(crate) struct Listing<'a> {
    candidates: &'a CandidateSet<'a>,
    /// `None` for estimates, which rest on no events.
    trust: Option<&'a TrustBasis<'a>>,
    /// Whether endpoints that hold nothing are listed, too.
    lists_unmatched: bool,
    /// For each of the query's own candidates, whether any store knows it. The best holders follow
    /// these in `candidates`, and are never called unknown.
    seen: Vec<bool>,
    rows: Vec<Row>,
    pub(crate) warnings: Warnings,
}

impl<'a> Listing<'a> {
    pub(crate) fn new(
        candidates: &'a CandidateSet<'a>,
        trust: Option<&'a TrustBasis<'a>>,
        query: &ScoreQuery,
        warnings: Warnings,
    ) -> Self {
        Self {
            candidates,
            trust,
            lists_unmatched: (query.include_unmatched && query.best_holders == 0)
                || !candidates.is_all(),
            seen: vec![false; query.candidates.len()],
            rows: Vec::new(),
            warnings,
        }
    }

    /// Adds one store's rows. `unmatched` makes the row of an endpoint that holds nothing, or
    /// returns `None` if the query is not about that endpoint.
    pub(crate) fn add(
        &mut self,
        content: &Content,
        directory: &Directory,
        mut rows: Vec<Row>,
        unmatched: impl Fn(&KnownPublisher) -> Option<Row>,
    ) {
        if self.lists_unmatched {
            self.add_unmatched(directory, &mut rows, unmatched);
        }

        if content.has_overflowed() {
            let text = "the index has reached its memory limit; matches may be short";
            self.warnings.push(text);
        }

        if let Some(basis) = self.trust {
            let mut trust = basis.in_store(content, directory);
            for row in &mut rows {
                if let Some(known) = row.slot.and_then(|slot| directory.in_slot(slot)) {
                    row.trust = trust.of(known);
                }
            }
        }

        if self.rows.is_empty() {
            self.rows = rows;
        } else {
            self.rows.append(&mut rows);
        }
    }

    fn add_unmatched(
        &mut self,
        directory: &Directory,
        rows: &mut Vec<Row>,
        unmatched: impl Fn(&KnownPublisher) -> Option<Row>,
    ) {
        // An endpoint that matched by a route only may not be known to serve the model.
        for row in rows.iter().filter(|row| row.cursor.is_none()) {
            self.set_seen(&row.publisher);
        }

        let listed: HashSet<_> = rows.iter().map(|row| Arc::as_ptr(&row.publisher)).collect();
        rows.reserve(self.candidates.len().saturating_sub(rows.len()));
        for known in self.candidates.known(directory) {
            let is_listed = listed.contains(&Arc::as_ptr(&known.name));
            if is_listed && self.seen.is_empty() {
                continue;
            }

            let Some(row) = unmatched(known).filter(|_| !known.name.endpoint.is_storage()) else {
                continue;
            };
            self.set_seen(&known.name);
            if !is_listed {
                rows.push(row);
            }
        }
    }

    fn set_seen(&mut self, publisher: &Publisher) {
        for index in self.candidates.matching(publisher) {
            if let Some(seen) = self.seen.get_mut(index) {
                *seen = true;
            }
        }
    }

    pub(crate) fn keep_within(&mut self, rendering: &Rendering) {
        self.rows
            .retain(|row| rendering.covers(row.publisher.endpoint.address()));
    }

    /// The outcome, without the fields about the model and the prompt.
    pub(crate) fn into_outcome(
        mut self,
        replicas: &Replicas,
        query: &ScoreQuery,
        view: View,
    ) -> Outcome {
        if replicas.may_share_names() {
            shared_names::deduplicate(&view.directories(), &mut self.rows, &mut self.warnings);
        }
        sort_and_limit(&mut self.rows, query);

        let freshness = view.into_freshness();
        let aliases = query.candidates.iter().filter(|name| name.is_alias());
        Outcome {
            aliases: aliases.cloned().collect(),
            rows: self.rows,
            answer: ScoreResponse {
                revision: freshness.revision.0,
                age_ms: freshness.age_ms,
                state: freshness.state.into(),
                stores: freshness.stores,
                warnings: self.warnings.into_texts(),
                unknown_candidates: self.candidates.unseen(&self.seen),
                prompt_extent: PromptExtent::Whole.into(),
                ..ScoreResponse::default()
            },
        }
    }
}

pub(super) fn sort_and_limit(rows: &mut Vec<Row>, query: &ScoreQuery) {
    sort(rows);
    let limit = query.limit.unwrap_or(limits::ENDPOINTS);
    rows.truncate(limit.min(limits::ENDPOINTS));
}

/// Best first. Ties are ordered by name, so that answers are deterministic.
pub(crate) fn sort(rows: &mut [Row]) {
    // Names are costly to compare, but each store's rows come in their order, which this sort exploits.
    rows.sort_by(|a, b| a.publisher.cmp(&b.publisher));

    let tokens = |row: &Row| u64::from(row.held.matched) * u64::from(row.block_size());
    rows.sort_by(|a, b| {
        let score = b.score.partial_cmp(&a.score).unwrap_or(Ordering::Equal);
        score.then_with(|| tokens(b).cmp(&tokens(a)))
    });
}
