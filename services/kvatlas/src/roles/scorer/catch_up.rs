//! Lets a starting or terminating scorer catch up with the other scorers' engine descriptions and
//! tokenizers, so that all scorers give the same answers.
//!
//! Ingestors and pickers describe their engines to the scorers that they find in DNS. Kubernetes
//! lists neither a new pod nor a terminating one, so these copy the descriptions from a listed scorer.
//!
//! A new scorer also waits for each tokenizer that a ready scorer has, so that a rollout stalls while
//! the model hub is away. If no other scorer is ready, it waits for nothing.

use std::sync::Arc;
use std::time::Duration;

use common_live::{MESSAGE_BYTES_MAX, ScorerAddresses, ScorerChannel};
use common_server::admin::{Readiness, ReadinessConditionHandle};
use futures::future::join_all;
use proto_api::ScoreQuery;
use proto_api::v1::operators_client::OperatorsClient;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{RelayEnginesRequest, RelayEnginesResponse, ScoreRequest};
use scorer_server::{Rpc, Scorer};
use services_overview::EngineListReceiver;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::models::wait_for_tokenizers;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout that a question about a tokenizer names. It is long, so that an overloaded scorer
/// does not refuse the question. The call still ends after [`CALL_TIMEOUT`].
const PATIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// A scorer whose queue is full refuses such a question too, and is asked again after this time.
const REFUSAL_PAUSE: Duration = Duration::from_millis(50);

/// How long a new scorer waits for DNS or for a scorer that does not answer.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The same, if the scorer that had the tokenizer is frozen or cut off, rather than stopped.
const FREEZE_MAX: Duration = Duration::from_secs(60);

/// A health check that takes this long has probably timed out.
const SLOW_CHECK: Duration = Duration::from_secs(1);

/// A large fleet is probed for longer. Until then, the probed engines stand for the others.
const PROBING_MAX: Duration = Duration::from_secs(5);

/// All processes find a scorer in DNS within this time after it has become ready.
const FOUND_WITHIN: Duration = Duration::from_secs(60);

pub(super) struct CatchUp {
    pub(super) scorer: Arc<Scorer>,
    pub(super) engines: Arc<EngineListReceiver>,
    /// Of `epp.scorers`, which may include this scorer.
    pub(super) addresses: Arc<ScorerAddresses>,
    pub(super) gate: ReadinessConditionHandle,
    pub(super) readiness: Readiness,
}

impl CatchUp {
    /// Never returns, because a dropped gate is not ready.
    pub(super) async fn run(self) {
        self.gate
            .not_ready("asking the other scorers about the engines");
        let _ = timeout(SILENCE_MAX, self.addresses.looked_up()).await;
        self.catch_up().await;
        let _ = timeout(PROBING_MAX, self.scorer.engines().first_probes()).await;
        self.gate.ready();
        self.copy_while_unlisted().await;
    }

    /// Returns once no ready scorer has a tokenizer that this one lacks. A call that has timed out
    /// proves nothing, so it is repeated for a while.
    async fn catch_up(&self) {
        let mut patience_ends = Instant::now() + SILENCE_MAX;
        let mut waited_at: Option<Instant> = None;
        loop {
            let began = Instant::now();
            let others = self.ready_scorers().await;
            let is_any_silent = began.elapsed() >= SLOW_CHECK;
            let has_waited_recently = waited_at.is_some_and(|at| at.elapsed() < FREEZE_MAX);
            if is_any_silent && has_waited_recently {
                patience_ends = Instant::now() + SILENCE_MAX;
            }
            self.copy_engines(&others).await;

            let has_waited = waited_at.is_some();
            let mut missing = Vec::new();
            if has_waited || !others.is_empty() {
                wait_for_tokenizers(&self.scorer).await;
                missing = self.missing_tokenizers().await;
            }

            if let Some(reason) = reason_to_wait(&missing, &others).await {
                self.gate.not_ready(reason);
                patience_ends = Instant::now() + SILENCE_MAX;
                waited_at = Some(Instant::now());
            } else {
                let may_have_timed_out = began.elapsed() >= CALL_TIMEOUT;
                let is_unsure = may_have_timed_out || (has_waited && !missing.is_empty());
                if !is_unsure || Instant::now() >= patience_ends {
                    return;
                }
            }
            sleep_until(began + ASK_INTERVAL).await;
        }
    }

    async fn copy_while_unlisted(&self) {
        let mut unlisted_at = Instant::now();
        let mut copied_at = unlisted_at;
        loop {
            sleep(ASK_INTERVAL).await;
            if !self.readiness.report().ready || !self.engines.has_reports() {
                unlisted_at = Instant::now();
            }

            let needs_copy = unlisted_at.elapsed() < FOUND_WITHIN;
            if needs_copy && self.copy_engines(&self.ready_scorers().await).await {
                copied_at = Instant::now();
            } else if !needs_copy || copied_at.elapsed() >= FOUND_WITHIN {
                self.engines.drop_copy();
            }
        }
    }

    async fn ready_scorers(&self) -> Vec<Arc<ScorerChannel>> {
        let checks = self.addresses.channels().into_iter().map(if_ready);
        join_all(checks).await.into_iter().flatten().collect()
    }

    async fn copy_engines(&self, others: &[Arc<ScorerChannel>]) -> bool {
        let answers = join_all(others.iter().cloned().map(engines_of)).await;
        if answers.iter().any(Option::is_none) && !self.readiness.report().ready {
            self.scorer.engines().expect_descriptions(FOUND_WITHIN);
        }
        self.engines.copy_best(answers.into_iter().flatten())
    }

    /// The models whose tokenizer fails to load, and whose engines do not tokenize instead.
    async fn missing_tokenizers(&self) -> Vec<String> {
        let mut missing = Vec::new();
        for model in self.scorer.engines().retry_failed_tokenizers() {
            let query = ScoreQuery::try_from(text_query(&model)).map_err(Into::into);
            if self
                .scorer
                .score(Rpc::Score, query, Some(CALL_TIMEOUT))
                .await
                .is_err()
            {
                missing.push(model);
            }
        }
        missing
    }
}

async fn reason_to_wait(missing: &[String], others: &[Arc<ScorerChannel>]) -> Option<String> {
    for model in missing {
        for other in others {
            if can_tokenize(other, model).await {
                return Some(format!(
                    "the scorer at {} has a tokenizer for {model}, and this one cannot load it; \
                     check the model's source, and the log for the cause",
                    other.address
                ));
            }
        }
    }
    None
}

async fn if_ready(other: Arc<ScorerChannel>) -> Option<Arc<ScorerChannel>> {
    let mut client = HealthClient::new(other.channel.clone());
    let call = client.check(other.request(HealthCheckRequest::default()));
    let answer = timeout(CALL_TIMEOUT, call).await.ok()?.ok()?;
    (answer.get_ref().status() == ServingStatus::Serving).then_some(other)
}

async fn engines_of(other: Arc<ScorerChannel>) -> Option<RelayEnginesResponse> {
    let mut client =
        OperatorsClient::new(other.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = client.relay_engines(other.request(RelayEnginesRequest {}));
    Some(timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.into_inner())
}

async fn can_tokenize(other: &ScorerChannel, model: &str) -> bool {
    let ask = || async {
        let mut request = other.request(text_query(model));
        request.set_timeout(PATIENT_TIMEOUT);
        let mut client = ScorerClient::new(other.channel.clone());
        client.score(request).await.map(drop)
    };
    is_answered(ask).await
}

/// A refusal says nothing about a tokenizer, so the call is repeated until [`CALL_TIMEOUT`].
async fn is_answered<F: Future<Output = Result<(), Status>>>(mut call: impl FnMut() -> F) -> bool {
    let until_not_refused = async move {
        loop {
            match call().await.map_err(|status| status.code()) {
                Err(Code::ResourceExhausted) => sleep(REFUSAL_PAUSE).await,
                result => return result.is_ok(),
            }
        }
    };
    timeout(CALL_TIMEOUT, until_not_refused)
        .await
        .unwrap_or(false)
}

fn text_query(model: &str) -> ScoreRequest {
    ScoreRequest {
        model: model.to_owned(),
        input: Some(Input::Text("ready".into())),
        ..ScoreRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::iter::repeat_n;

    use super::*;

    async fn is_answered_after(refusals: usize, then: Result<(), Code>) -> bool {
        let mut refusals = repeat_n(Err(Code::ResourceExhausted), refusals);
        let mut reply = || refusals.next().unwrap_or(then);
        is_answered(|| ready(reply().map_err(|code| Status::new(code, "")))).await
    }

    #[tokio::test(start_paused = true)]
    async fn overloaded_scorer_has_a_tokenizer_only_if_it_answers_at_last() {
        assert!(is_answered_after(20, Ok(())).await);
        assert!(!is_answered_after(20, Err(Code::FailedPrecondition)).await);
        assert!(!is_answered_after(usize::MAX, Ok(())).await);
    }
}
