//! A scorer in the picker's own process behaves like one behind gRPC.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use proto_api::v1::score_request::Input;
use proto_api::{Failure, FailureKind, v1};
use router_decision::{PickerSettings, ScorerApi, Scorers};

use crate::scorer_double::Does;
use crate::{LIMIT, eventually, within};

struct OwnScorer {
    does: Mutex<Does>,
    asked: Mutex<Vec<v1::ScoreRequest>>,
    recorded: Mutex<Vec<v1::RecordRouteRequest>>,
}

impl OwnScorer {
    fn new(does: Does) -> Arc<Self> {
        Arc::new(Self {
            does: Mutex::new(does),
            asked: Mutex::default(),
            recorded: Mutex::default(),
        })
    }
}

#[async_trait]
impl ScorerApi for OwnScorer {
    async fn score(
        &self,
        request: v1::ScoreRequest,
        _: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        self.asked.lock().unwrap().push(request);
        let does = self.does.lock().unwrap().clone();
        match does {
            Does::Answer(answer) => Ok(*answer),
            Does::Silent => std::future::pending().await,
            Does::Fail(_) => Err(Failure::new(FailureKind::Unavailable, "as told")),
            _ => panic!("as told"),
        }
    }

    async fn record(&self, request: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        self.recorded.lock().unwrap().push(request);
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }

    async fn report_decisions(
        &self,
        _: v1::ReportDecisionsRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }

    async fn is_serving(&self) -> bool {
        matches!(*self.does.lock().unwrap(), Does::Answer(_))
    }
}

async fn reason(scorers: &Scorers, patience: Duration) -> &'static str {
    let deadline = Instant::now() + patience;
    let scored = scorers.score(v1::ScoreRequest::default(), 10, deadline);
    let scored = within("an answer", scored).await;
    scored.map_or_else(|error| error.reason(), |_| "ok")
}

#[tokio::test]
async fn a_prompt_is_not_copied() {
    let own = OwnScorer::new(Does::Answer(Box::default()));
    let scorers = Scorers::in_process(Arc::clone(&own) as _, &PickerSettings::default());
    let body = bytes::Bytes::from(vec![b'x'; 10_000]);
    let request = v1::ScoreRequest {
        input: Some(Input::Chat(body.clone())),
        ..Default::default()
    };
    let scored = scorers.score(request, body.len(), Instant::now() + LIMIT);
    within("an answer", scored).await.unwrap();
    let asked = own.asked.lock().unwrap();
    let Some(Input::Chat(seen)) = &asked[0].input else {
        panic!("no chat")
    };
    assert_eq!(seen.as_ptr(), body.as_ptr());
}

#[tokio::test]
async fn its_failures_are_those_of_any_scorer() {
    let own = OwnScorer::new(Does::Silent);
    let scorers = Scorers::in_process(Arc::clone(&own) as _, &PickerSettings::default());
    assert_eq!(reason(&scorers, Duration::from_millis(20)).await, "late");
    *own.does.lock().unwrap() = Does::OrByText(Box::new(Does::Silent), Box::default());
    assert_eq!(reason(&scorers, LIMIT).await, "internal", "a panic");
    *own.does.lock().unwrap() = Does::Fail(tonic::Code::Unavailable);
    assert_eq!(reason(&scorers, LIMIT).await, "unavailable");
    assert_eq!(reason(&scorers, LIMIT).await, "left_out");
    *own.does.lock().unwrap() = Does::Answer(Box::default());
    eventually("the scorer back", || scorers.known_and_asked() == (1, 1)).await;
    assert_eq!(reason(&scorers, LIMIT).await, "ok");
}

#[tokio::test]
async fn it_takes_records() {
    let own = OwnScorer::new(Does::Silent);
    let scorers = Scorers::in_process(Arc::clone(&own) as _, &PickerSettings::default());
    scorers.record(v1::RecordRouteRequest::default());
    eventually("a record", || scorers.stats().recorded.get() == 1).await;
    assert_eq!(own.recorded.lock().unwrap().len(), 1);
}
