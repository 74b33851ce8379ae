//! Pickers that share a scorer decide with each other's requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use common_live::LiveViewHub;
use pool_discovery::{PoolView, Strategy};
use proto_api::v1::pick_report::Event;
use proto_api::{Failure, FailureKind, v1};
use router_decision::{PickerSettings, ScorerApi, ScorerRequest, Scorers};

use crate::eventually;
use crate::pool::{Picker, chat, pool};

const ENGINES: [&str; 4] = [
    "10.0.0.1:8000",
    "10.0.0.2:8000",
    "10.0.0.3:8000",
    "10.0.0.4:8000",
];

/// A scorer that has only the live view.
struct HubOnly(Arc<LiveViewHub>);

#[async_trait]
impl ScorerApi for HubOnly {
    async fn score(&self, _: &ScorerRequest, _: Duration) -> Result<v1::ScoreResponse, Failure> {
        Err(Failure::new(FailureKind::NotFound, "there is no index"))
    }

    async fn record(&self, _: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }

    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        Some(Arc::clone(&self.0))
    }

    async fn is_serving(&self) -> bool {
        true
    }
}

pub(crate) fn joined(hub: &Arc<LiveViewHub>, view: PoolView, settings: PickerSettings) -> Picker {
    let scorers = Scorers::in_process(Arc::new(HubOnly(Arc::clone(hub))), &settings);
    Picker::asking(view, scorers, settings)
}

pub(crate) async fn hear_each_other(pickers: &[Picker]) {
    let hears = |picker: &Picker, other: &Picker| {
        let tag = other.decider.others().own_tag();
        std::ptr::eq(picker, other) || picker.decider.others().has_tag(tag)
    };
    let hears_all = |picker| pickers.iter().all(|other| hears(picker, other));
    eventually("live view", || pickers.iter().all(hears_all)).await;
}

fn picker(hub: &Arc<LiveViewHub>) -> Picker {
    joined(
        hub,
        pool(Strategy::LoadOnly, &ENGINES),
        PickerSettings::default(),
    )
}

pub(crate) fn in_flight(picker: &Picker) -> u32 {
    let requests_at = picker.decider.in_flight();
    let snapshot = picker.engines.current();
    snapshot.all().map(|engine| requests_at(engine)).sum()
}

#[tokio::test]
async fn a_picker_avoids_the_engines_that_others_have_just_used() {
    let hub = LiveViewHub::new(drop);
    let pickers = [(); 4].map(|()| picker(&hub));

    let mut open = Vec::new();
    for picker in &pickers {
        let earlier = open.len() as u32;
        eventually("news", || in_flight(picker) == earlier).await;
        open.push(picker.route(chat()).await.unwrap());
    }

    let chosen: BTreeSet<_> = open
        .iter()
        .map(|routed| routed.endpoints[0].to_string())
        .collect();
    assert_eq!(chosen.len(), ENGINES.len());

    drop(open);
    eventually("ends", || {
        pickers.iter().all(|picker| in_flight(picker) == 0)
    })
    .await;
}

#[tokio::test]
async fn new_picker_counts_anothers_in_flight_requests_until_that_one_stops() {
    let hub = LiveViewHub::new(drop);
    let first = picker(&hub);
    let request = first.route(chat()).await.unwrap();

    let later = picker(&hub);
    eventually("whole part", || in_flight(&later) == 1).await;

    first.scorers.stop().await;
    eventually("end of the part", || in_flight(&later) == 0).await;
    assert_eq!(in_flight(&first), 1);
    drop(request);
}

#[tokio::test]
async fn pickers_of_another_pool_count_once_the_pools_are_the_same() {
    let hub = LiveViewHub::new(drop);
    let view = pool(Strategy::LoadOnly, &ENGINES);
    let other_pool = PoolView {
        pool: "default/other".to_owned(),
        ..view.clone()
    };
    let first = picker(&hub);
    let second = joined(&hub, other_pool, PickerSettings::default());
    let third = picker(&hub);

    let _request = first.route(chat()).await.unwrap();
    eventually("news", || in_flight(&third) == 1).await;
    assert!(
        !first
            .decider
            .others()
            .has_tag(second.decider.others().own_tag())
    );
    assert_eq!(in_flight(&second), 0);

    second.view.send_replace(Arc::new(view));
    eventually("whole part", || in_flight(&second) == 1).await;
}

#[tokio::test]
async fn a_request_counts_once_its_engine_is_discovered() {
    let hub = LiveViewHub::new(drop);
    let first = picker(&hub);
    let _request = first.route(chat()).await.unwrap();

    let empty = pool(Strategy::LoadOnly, &[]);
    let pickers = [first, joined(&hub, empty, PickerSettings::default())];
    hear_each_other(&pickers).await;

    // An answer follows the whole part on the same stream.
    pickers[1].decider.others().locate_object("resp_1").await;
    pickers[1]
        .view
        .send_replace(Arc::new(pool(Strategy::LoadOnly, &ENGINES)));
    eventually("the request", || in_flight(&pickers[1]) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_stored_object_is_found_at_the_picker_that_knows_it() {
    let hub = LiveViewHub::new(drop);
    let pickers = [(); 3].map(|()| picker(&hub));
    hear_each_other(&pickers).await;

    let engine = pickers[2].engine(ENGINES[1]).id;
    let knows = move |id: &str| (id == "resp_1").then_some(engine);
    pickers[2].decider.others().answer_objects(knows);

    let others = pickers[0].decider.others();
    assert_eq!(others.locate_object("resp_1").await, Some(engine));
    assert_eq!(others.locate_object("resp_2").await, None);
}

#[tokio::test(start_paused = true)]
async fn pick_reports_are_forwarded_to_the_ticket_owner_with_the_callers_trust() {
    let hub = LiveViewHub::new(drop);
    let pickers = [(); 3].map(|()| picker(&hub));
    hear_each_other(&pickers).await;

    let owner = pickers[1].decider.others();
    owner.answer_tickets(|report, is_trusted| report.ticket == "open" && !is_trusted);
    let bystander = pickers[2].decider.others();
    bystander.answer_tickets(|_, _| panic!("the tickets are not this picker's"));

    let report = |ticket: &str| v1::PickReport {
        ticket: ticket.to_owned(),
        event: Event::Done.into(),
        ..v1::PickReport::default()
    };
    let reports = vec![report("ended"), report("open")];
    let others = pickers[0].decider.others();
    let answer = others.report_tickets(owner.own_tag(), reports, false).await;
    assert_eq!(answer, Some(vec![false, true]));
}
