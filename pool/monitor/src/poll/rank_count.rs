//! Finds out how many data-parallel ranks a vLLM has left after `/scale_elastic_ep`.
//!
//! Its metrics keep the series of removed ranks. `/kv_event_sources` drops them, but it also lacks the ranks
//! of a node without KV events. So that list counts only if it has once had every rank. Otherwise the engine
//! gets a request for a rank that it cannot have. It computes nothing, and its refusal names the number.

use std::ops::Range;
use std::time::Duration;

use common_engine::{
    Bytes, EngineIdentity, EngineKind, RANKS_MAX, RankHeaderApiGroup, is_transient,
};
use http::{HeaderName, HeaderValue};
use serde_json::json;
use tokio::time::Instant;

use super::check::IDENTITY_INTERVAL;
use crate::{Engine, EngineMetricsSample};

const RANK_HEADER: &str = "x-data-parallel-rank";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Any bad request may look like the refusal of its rank, so these cause queries at most so often.
const DOUBT_INTERVAL: Duration = Duration::from_secs(5);

/// For one run of an engine.
#[derive(Debug, Default)]
pub(crate) struct RankCount {
    /// In this picker's last scrape. 0 unless they begin at rank 0, as those of an elastic engine do.
    in_metrics: u32,
    present: Option<u32>,
    /// The engine has listed an event source for each rank in its metrics.
    all_publish: bool,
    last_probe: Option<Probe>,
    doubted_at: Option<Instant>,
    /// The engine may have refused a rank since the last probe.
    is_doubted: bool,
}

#[derive(Debug)]
struct Probe {
    ended_at: Instant,
    publishing: u32,
    in_metrics: u32,
}

impl RankCount {
    /// For the next run, whose metrics may have been scraped already.
    pub(crate) fn forget(&mut self) {
        *self = Self {
            in_metrics: self.in_metrics,
            ..Self::default()
        };
    }

    /// `None` unless the metrics have further ranks.
    pub(crate) fn remaining(&self) -> Option<Range<u32>> {
        let present = self.present?;
        (0 < present && present < self.in_metrics).then_some(0..present)
    }

    fn needs_probe(&self, publishing: u32) -> bool {
        if self.all_publish || self.in_metrics < 2 {
            return false;
        }
        let Some(probe) = &self.last_probe else {
            return self.is_doubted || publishing > 0;
        };

        // Without events, nothing shows that the engine has its old size again.
        let may_have_grown = publishing == 0
            && self.remaining().is_some()
            && probe.ended_at.elapsed() >= IDENTITY_INTERVAL;
        let has_changed = (probe.publishing, probe.in_metrics) != (publishing, self.in_metrics);
        self.is_doubted || may_have_grown || has_changed
    }
}

impl Engine {
    /// A request that named a rank has got 400, so the engine is asked about its ranks.
    pub(crate) fn doubt_ranks(&self) {
        let mut process = self.process.lock();
        let count = &mut process.rank_count;
        if count
            .doubted_at
            .is_some_and(|at| at.elapsed() < DOUBT_INTERVAL)
        {
            return;
        }

        count.doubted_at = Some(Instant::now());
        count.is_doubted = true;
        process.identified_at = None;
        self.check_soon();
    }

    /// `sample` has all ranks of the engine's metrics.
    pub(super) fn note_scraped_ranks(&self, sample: &EngineMetricsSample) {
        let in_metrics = count_from_zero(sample.rank_numbers()).unwrap_or(0);
        let mut process = self.process.lock();
        if std::mem::replace(&mut process.rank_count.in_metrics, in_metrics) != in_metrics {
            process.identified_at = None;
        }
    }

    pub(super) async fn count_ranks(&self) {
        let Some(publishing) = self.count_publishing_ranks() else {
            return;
        };
        let (run, needs_probe) = {
            let process = self.process.lock();
            (process.run, process.rank_count.needs_probe(publishing))
        };

        // An engine that ignores the header would compute the prompt.
        let obeys = || self.version().is_some() && self.obeys_rank_on(RankHeaderApiGroup::Other);
        if !needs_probe || self.is_down() || !obeys() {
            return;
        }
        let Some(answer) = self.request_impossible_rank().await else {
            return;
        };

        let mut process = self.process.lock();
        if process.run == run {
            let count = &mut process.rank_count;
            count.is_doubted = false;
            count.last_probe = Some(Probe {
                ended_at: Instant::now(),
                publishing,
                in_metrics: count.in_metrics,
            });
            self.set_present_ranks(count, count_in_refusal(&answer));
        }
    }

    /// Counts the ranks with KV events. If all ranks have had events, that count is also the present number of
    /// ranks, and is stored as such. `None` for an engine that cannot be elastic.
    fn count_publishing_ranks(&self) -> Option<u32> {
        let mut process = self.process.lock();
        let is_vllm = |identity: &&EngineIdentity| identity.kind == EngineKind::Vllm;
        let identity = process.identity.as_ref().filter(is_vllm)?;
        let publishing = count_from_zero(identity.publishing_ranks.iter().copied())?;

        let count = &mut process.rank_count;
        count.all_publish |= 0 < count.in_metrics && count.in_metrics <= publishing;
        if count.all_publish {
            self.set_present_ranks(count, Some(publishing));
        }
        Some(publishing)
    }

    fn set_present_ranks(&self, count: &mut RankCount, present: Option<u32>) {
        let before = count.remaining();
        count.present = present;
        if count.remaining() != before {
            self.shared.description_changed();
        }
    }

    /// The body of the answer. `None` if asking again may tell more.
    async fn request_impossible_rank(&self) -> Option<Bytes> {
        let models = self.models()?;
        let model = &models.base_models().next()?.id;
        let body = json!({"model": model, "prompt": [0], "max_tokens": 1});

        let header = HeaderName::from_static(RANK_HEADER);
        let client = self
            .client
            .clone()
            .with_header(header, HeaderValue::from(RANKS_MAX));
        let answer = client.post_json("/v1/completions", body.to_string().into(), PROBE_TIMEOUT);
        let answer = answer.await.ok()?;

        // A front end may refuse a rank with 500, and would do so at every check.
        let is_final = !is_transient(answer.status) || answer.status == 500;
        is_final.then_some(answer.body)
    }
}

/// `None` unless the ranks are 0, 1, 2 and so on.
fn count_from_zero(mut ranks: impl Iterator<Item = u32>) -> Option<u32> {
    ranks.try_fold(0, |count, rank| (rank == count).then_some(count + 1))
}

/// Reads `data_parallel_rank 1024 is out of range [0, 2).`
fn count_in_refusal(body: &[u8]) -> Option<u32> {
    let (_, rest) = str::from_utf8(body)
        .ok()?
        .split_once("is out of range [0, ")?;
    rest.split_once(')')?.0.parse().ok()
}
