//! `PickBatch`: many requests in one call, such as the rollouts of reinforcement learning.
//!
//! Equal prompts are placed in *runs*. The first request of a run is its leader, and the others follow
//! it to the same engine, which then computes their prompt once.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use common_server::http::error_code;
use futures::future::BoxFuture;
use hashbrown::HashMap;
use proto_api::{Failure, FailureKind, limits, v1};
use router_decision::{Subset, allowed};
use tokio::time::{Instant, timeout_at};

use crate::candidates::ResolvedCandidates;
use crate::place::PlacedRequest;
use crate::prompt::PickPrompt;
use crate::{PickHandler, PickRights, at_most};

/// So many equal prompts of a batch stay together, however many engines are idle.
const RUN_MIN: usize = 16;

/// What a batch may take in all. Under flow control its later requests could otherwise wait for its
/// earlier ones, which the caller has not even sent.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// One sample of a request in a batch.
#[derive(Clone)]
struct BatchItem {
    prompt: Arc<PickPrompt>,
    candidates: Arc<ResolvedCandidates>,
}

impl PickHandler {
    /// An invalid request fails the call. A request that cannot be placed fails alone.
    pub fn pick_batch(
        &self,
        batch: v1::PickBatchRequest,
        rights: PickRights,
    ) -> BoxFuture<'_, Result<v1::PickBatchResponse, Failure>> {
        Box::pin(async move {
            let total = batch.requests.iter().map(samples).sum();
            at_most("requests", total, limits::PICK_BATCH)?;

            let deadline = Instant::now() + BATCH_TIMEOUT;
            let shared = Arc::new(self.resolve(batch.candidates, rights).await?);
            let mut items = Vec::with_capacity(total);
            for (index, request) in batch.requests.into_iter().enumerate() {
                let count = samples(&request);
                let item = self
                    .read_item(request, &shared, rights, deadline)
                    .await
                    .map_err(|failure| in_request(index, failure))?;
                items.extend(std::iter::repeat_n(item, count));
            }

            // The samples stay at their engines for a whole rollout, so no engine that has woken may be missed.
            if self.has_sleeping_candidate(&items) {
                self.decider.engines().poll_sleeping().await;
            }

            // The items that are not reached before the deadline have no result.
            let mut results: Vec<_> = items.iter().map(|_| None).collect();
            timeout_at(deadline, self.place_all(&items, &mut results))
                .await
                .ok();

            let picks = results
                .into_iter()
                .map(|result| result.unwrap_or_else(|| Err(self.counted(late()))))
                .map(|result| result.map_or_else(failed_pick, |placed| self.issue(placed)))
                .collect();
            Ok(v1::PickBatchResponse { picks })
        })
    }

    /// A request without candidates of its own has the `shared` ones of the batch.
    async fn read_item(
        &self,
        mut request: v1::PickRequest,
        shared: &Arc<ResolvedCandidates>,
        rights: PickRights,
        deadline: Instant,
    ) -> Result<BatchItem, Failure> {
        let own = std::mem::take(&mut request.candidates);
        let prompt = Arc::new(PickPrompt::read(request, rights.writes).await?);
        if own.is_empty() {
            let candidates = Arc::clone(shared);
            return Ok(BatchItem { prompt, candidates });
        }

        // Finding candidates may take long without ever waiting.
        tokio::task::yield_now().await;
        if Instant::now() > deadline {
            return Err(late());
        }

        let Ok(resolved) = timeout_at(deadline, self.resolve(own, rights)).await else {
            return Err(late());
        };
        let candidates = Arc::new(resolved?);
        Ok(BatchItem { prompt, candidates })
    }

    fn has_sleeping_candidate(&self, items: &[BatchItem]) -> bool {
        let snapshot = self.decider.engines().current();
        let mut sleeping = Vec::from_iter(snapshot.all().cloned());
        sleeping.retain(|engine| engine.is_asleep());
        if sleeping.is_empty() {
            return false;
        }

        let mut candidates = Vec::from_iter(items.iter().map(|item| &item.candidates));
        candidates.dedup_by(|one, other| Arc::ptr_eq(one, other));
        candidates
            .iter()
            .any(|candidates| !allowed(&sleeping, &candidates.subset).is_empty())
    }

    async fn place_all(
        &self,
        items: &[BatchItem],
        results: &mut [Option<Result<PlacedRequest, Failure>>],
    ) {
        for run in self.runs(items) {
            let mut leader = None;
            for index in run {
                let BatchItem { prompt, candidates } = &items[index];
                // A request that waited for room would keep the rest of the batch waiting.
                let may_be_held = false;
                let placing = self.place(prompt, candidates, leader.as_deref(), may_be_held);
                results[index] = Some(placing.await);

                if leader.is_none()
                    && let Some(Ok(placed)) = &results[index]
                {
                    leader = Some(placed.ticket.endpoints.clone());
                }
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Divides a batch into runs of equal prompts, the most work first, so that small runs even out
    /// what large ones leave. A run is at most an engine's share of the batch.
    fn runs(&self, items: &[BatchItem]) -> Vec<Vec<usize>> {
        let groups = equal_items(items);
        let snapshot = self.decider.engines().current();

        let mut runs = Vec::new();
        for group in groups {
            let engines = match &items[group[0]].candidates.subset {
                Subset::Whole => snapshot.engines.len(),
                Subset::Only(entries) => entries.len(),
            };
            let length_max = items.len().div_ceil(engines.max(1)).max(RUN_MIN);
            let run_count = group.len().div_ceil(length_max);
            let length = group.len().div_ceil(run_count);
            runs.extend(group.chunks(length).map(<[usize]>::to_vec));
        }

        runs.sort_by_key(|run| Reverse((run.len(), items[run[0]].prompt.bytes())));
        runs
    }
}

/// Groups the positions of items with the same prompt and candidates, in the order of the batch.
fn equal_items(items: &[BatchItem]) -> Vec<Vec<usize>> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    let mut group_of = HashMap::new();
    for (index, item) in items.iter().enumerate() {
        let key = (item.prompt.digest(), &item.candidates.subset);
        let group = *group_of.entry(key).or_insert_with(|| {
            groups.push(Vec::new());
            groups.len() - 1
        });
        groups[group].push(index);
    }
    groups
}

fn samples(request: &v1::PickRequest) -> usize {
    request.samples.max(1) as usize
}

/// Makes the failure's field name its request.
fn in_request(index: usize, failure: Failure) -> Failure {
    Failure {
        field: failure
            .field
            .map(|field| format!("requests[{index}].{field}").into()),
        ..failure
    }
}

fn failed_pick(failure: Failure) -> v1::PickResponse {
    v1::PickResponse {
        error: Some(v1::PickError {
            code: error_code(failure.kind.http_status()).to_owned(),
            field: failure.field.map(Into::into),
            error: failure.message,
        }),
        ..Default::default()
    }
}

fn late() -> Failure {
    let message = format!("the batch was not placed within {BATCH_TIMEOUT:?}: send smaller ones");
    Failure::new(FailureKind::DeadlineExceeded, message)
}
