//! `Pick`: tickets, candidates and batches. No monitor runs, so no address here is ever asked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use common_engine::ModelList;
use futures::FutureExt;
use pool_discovery::{
    Discovery, PeerSettings, PoolControl, PoolEndpoint, PoolView, Strategy, SystemResolver,
};
use pool_monitor::{AdapterCommandRecord, Engines, MonitorSettings};
use proto_api::v1::pick_report::Event;
use proto_api::v1::pick_request::Input;
use proto_api::{FailureKind, v1};
use router_decision::{Decider, PickerSettings, Scorers};
use router_pick_api::{PICK_CHOICES, PickHandler, PickRights};
use tokio::time::sleep;

const ENGINES: [&str; 4] = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4"];

const WRITER: PickRights = PickRights {
    writes: true,
    adds: true,
};
const READER: PickRights = PickRights {
    writes: false,
    adds: false,
};

fn pool(addresses: &[&str]) -> PoolView {
    let endpoint = |address: &&str| {
        let name = format!("default/{address}");
        Arc::new(PoolEndpoint::new(
            name,
            address.parse().expect("an address"),
        ))
    };
    PoolView {
        pool: "default/pool".to_owned(),
        synced: true,
        endpoints: addresses.iter().map(endpoint).collect(),
        strategy: Strategy::Tracking(Default::default()),
        ..PoolView::default()
    }
}

struct World {
    picks: Arc<PickHandler>,
    decider: Arc<Decider>,
    engines: Arc<Engines>,
    _discovery: Discovery,
}

impl World {
    async fn new(engines: &[&str], change: impl FnOnce(&mut PickerSettings)) -> Self {
        Self::of_view(pool(engines), change).await
    }

    /// A cluster in the region `eu`.
    async fn of_view(view: PoolView, change: impl FnOnce(&mut PickerSettings)) -> Self {
        let peers = view.peers.iter().filter_map(|peer| peer.peer.as_ref());
        let peers = peers.map(|peer| peer.endpoint().unwrap()).collect();
        let view = Discovery::fixed(view);
        let resolver = Arc::new(SystemResolver);
        let (discovery, control) = PoolControl::start(view, peers, resolver).await;
        let monitor = MonitorSettings {
            region: Some("eu".to_owned()),
            ..MonitorSettings::default()
        };
        let engines = Arc::new(Engines::new(monitor, discovery.views()).unwrap());
        let mut settings = PickerSettings {
            choices: PICK_CHOICES,
            ..Default::default()
        };
        change(&mut settings);
        let scorers = Arc::new(Scorers::start(PickerSettings::default()));
        let decider = Arc::new(Decider::new(Arc::clone(&engines), scorers, settings));
        let picks = Arc::new(PickHandler::new(Arc::clone(&decider), control));
        let expiring = Arc::clone(&picks);
        tokio::spawn(async move { expiring.expire_tickets().await });
        Self {
            picks,
            decider,
            engines,
            _discovery: discovery,
        }
    }

    /// Requests in flight, by engine, where there are any.
    fn load(&self) -> BTreeMap<String, u32> {
        let (snapshot, requests) = (self.engines.current(), self.decider.in_flight());
        let all = snapshot.all().map(|it| (it.to_string(), requests(it)));
        all.filter(|(_, requests)| *requests > 0).collect()
    }

    async fn pick(&self, request: v1::PickRequest) -> v1::PickResponse {
        self.picks.pick(request, WRITER).await.unwrap()
    }

    async fn batch(&self, requests: Vec<v1::PickRequest>) -> Vec<v1::PickResponse> {
        let batch = v1::PickBatchRequest {
            requests,
            candidates: Vec::new(),
        };
        self.picks.pick_batch(batch, WRITER).await.unwrap().picks
    }

    /// Whether the ticket was open.
    fn send(&self, report: v1::PickReport, rights: PickRights) -> bool {
        let reports = vec![report];
        let reporting = self.picks.report(v1::PickReportRequest { reports }, rights);
        let answer = reporting
            .now_or_never()
            .expect("there is no other picker to wait for");
        answer.unwrap().unknown_tickets.is_empty()
    }
}

fn report(pick: &v1::PickResponse, event: Event) -> v1::PickReport {
    v1::PickReport {
        ticket: pick.ticket.clone(),
        event: event.into(),
        ..Default::default()
    }
}

fn tokens(ids: impl IntoIterator<Item = u32>) -> v1::PickRequest {
    let ids = ids.into_iter().collect();
    v1::PickRequest {
        model: "m".to_owned(),
        input: Some(Input::Tokens(v1::PickTokens { ids })),
        ..Default::default()
    }
}

#[tokio::test]
async fn pick_names_an_adapter_as_its_engine_takes_it() {
    let world = World::new(&ENGINES[..2], |_| {}).await;
    for (engine, owner) in world
        .engines
        .current()
        .engines
        .iter()
        .zip(["vllm", "sglang"])
    {
        let list = format!(
            r#"{{"data": [{{"id": "q", "owned_by": "{owner}"}}, {{"id": "sql", "parent": "q"}}]}}"#
        );
        engine.listed(ModelList::read(list.as_bytes()).unwrap());
    }

    for (engine, expected) in [(ENGINES[0], "sql"), (ENGINES[1], "q:sql")] {
        for model in ["sql", "q:sql"] {
            let request = v1::PickRequest {
                model: model.to_owned(),
                ..among(&[engine])
            };
            assert_eq!(world.pick(request).await.model, expected);
        }
    }

    world.engines.take_adapter_record(AdapterCommandRecord {
        version: UNIX_EPOCH.elapsed().unwrap().as_millis() as u64,
        name: "sql".to_owned(),
        base_model: "q".to_owned(),
        ..AdapterCommandRecord::default()
    });
    let unloaded = v1::PickRequest {
        model: "sql".to_owned(),
        ..among(&ENGINES[1..2])
    };
    let failure = world.picks.pick(unloaded, WRITER).await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::NotFound);
}

fn among(candidates: &[&str]) -> v1::PickRequest {
    v1::PickRequest {
        candidates: candidates.iter().map(|it| (*it).to_owned()).collect(),
        ..tokens(0..100)
    }
}

fn first(pick: &v1::PickResponse) -> String {
    pick.endpoints[0].address.clone()
}

#[tokio::test(start_paused = true)]
async fn pick_counts_as_load_until_its_end_is_reported() {
    let world = World::new(&ENGINES, |_| {}).await;
    for end in [Event::Done, Event::Failed, Event::Cancelled] {
        let pick = world.pick(tokens(0..100)).await;
        assert_eq!((pick.endpoints.len(), pick.prompt_tokens), (3, 100));
        assert!(world.send(report(&pick, Event::FirstToken), WRITER));
        assert_eq!(world.load(), [(first(&pick), 1)].into());
        assert!(world.send(report(&pick, end), WRITER));
        assert_eq!(world.load(), [].into());
        assert!(!world.send(report(&pick, end), WRITER));
    }
}

#[tokio::test(start_paused = true)]
async fn a_ticket_that_is_not_reported_expires() {
    let world = World::new(&ENGINES, |settings| settings.serve.streams_max = 2).await;
    let silent = world.pick(tokens(0..2000)).await;
    let kept = world.pick(tokens(5000..7000)).await;

    let refused = world.picks.pick(tokens(0..9), WRITER).await.unwrap_err();
    assert_eq!(refused.kind, FailureKind::Busy);

    sleep(Duration::from_secs(50)).await;
    assert!(world.send(report(&kept, Event::FirstToken), WRITER));
    sleep(Duration::from_secs(50)).await;
    assert_eq!(world.load(), [(first(&kept), 1)].into());

    sleep(Duration::from_secs(11)).await;
    assert_eq!(world.load(), [].into());
    assert!(!world.send(report(&silent, Event::Done), WRITER));

    let next = world.pick(tokens(0..2100)).await;
    assert_eq!((first(&next), &*next.reason), (first(&silent), "prefix"));
}

#[tokio::test(start_paused = true)]
async fn a_prompt_follows_the_fallback_that_served_it() {
    let world = World::new(&ENGINES, |_| {}).await;
    let pick = world.pick(tokens(0..2000)).await;
    let done = v1::PickReport {
        endpoint: pick.endpoints[2].url.clone(),
        ..report(&pick, Event::Done)
    };
    assert!(world.send(done, WRITER));

    let bytes: Vec<_> = (0..2100_u32).flat_map(u32::to_le_bytes).collect();
    let longer = v1::PickRequest {
        input: Some(Input::TokenIdsLe(bytes.into())),
        ..tokens([])
    };
    let salted = v1::PickRequest {
        cache_salt: Some("s".to_owned()),
        ..longer.clone()
    };

    let next = world.pick(longer).await;
    assert_eq!(first(&next), pick.endpoints[2].address);
    assert!(next.endpoints[0].reusable_tokens > 1500);

    assert_eq!(world.pick(salted).await.endpoints[0].reusable_tokens, 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_pick_leaves_no_cached_prefix() {
    let world = World::new(&ENGINES, |_| {}).await;
    let pick = world.pick(tokens(0..2000)).await;
    assert!(world.send(report(&pick, Event::Cancelled), WRITER));
    let again = world.pick(tokens(0..2000)).await;
    assert_eq!(again.endpoints[0].reusable_tokens, 0);
}

#[tokio::test(start_paused = true)]
async fn conversation_id_gives_session_affinity() {
    let world = World::new(&ENGINES, |_| {}).await;

    let mut engines = Vec::new();
    for turn in 0..8 {
        let request = v1::PickRequest {
            conversation: "c".to_owned(),
            ..tokens(turn..turn + 500)
        };
        let pick = world.pick(request).await;
        assert!(world.send(report(&pick, Event::Done), WRITER));
        engines.push(first(&pick));
    }

    engines.dedup();
    assert_eq!(engines.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_writers_reports_count_for_an_engines_health() {
    let world = World::new(&ENGINES[..1], |_| {}).await;
    let engine = Arc::clone(&world.engines.current().engines[0]);

    for (rights, status, counts) in [
        (READER, 500, false),
        (WRITER, 400, false),
        (WRITER, 0, true),
    ] {
        let pick = world.pick(tokens(0..9)).await;
        let failed = v1::PickReport {
            status,
            ..report(&pick, Event::Failed)
        };
        assert!(world.send(failed, rights));
        assert_eq!(engine.is_likely_to_fail(), counts, "{status}");
    }

    for rights in [READER, WRITER] {
        let pick = world.pick(tokens(0..9)).await;
        assert!(world.send(report(&pick, Event::Done), rights));
        assert_eq!(engine.is_likely_to_fail(), !rights.writes);
    }
}

#[tokio::test(start_paused = true)]
async fn pick_limit_reserves_capacity_for_callers_with_write_access() {
    let world = World::new(&ENGINES, |settings| settings.serve.streams_max = 2).await;
    for (rights, is_placed) in [(READER, true), (READER, false), (WRITER, true)] {
        let picked = world.picks.pick(tokens(0..9), rights).await;
        assert_eq!(picked.is_ok(), is_placed);
    }
}

#[tokio::test(start_paused = true)]
async fn candidates_come_back_as_they_were_spelled() {
    let world = World::new(&ENGINES, |_| {}).await;
    let named = ["http://127.0.0.1:2/v1", "default/127.0.0.1:3"];

    let pick = world
        .pick(among(&[named[0], "?", named[1], "127.0.0.1:9"]))
        .await;

    let mut answered: Vec<_> = pick.endpoints.iter().collect();
    answered.sort_by_key(|it| &it.address);
    let answered: Vec<_> = answered.iter().map(|it| &*it.candidate).collect();
    assert_eq!(answered, named);
    assert_eq!(pick.unknown_candidates, ["?", "127.0.0.1:9"]);

    let refused = world.picks.pick(among(&["127.0.0.1:9"]), WRITER).await;
    let message = refused.unwrap_err().message;
    assert!(message.contains("--endpoint candidates"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn candidates_may_be_named_with_cluster_and_rank() {
    let world = World::new(&ENGINES, |it| it.cluster = Some("east".to_owned())).await;
    for name in ["east/127.0.0.1:2", "east/127.0.0.1:2#1", "127.0.0.1:2#0"] {
        let pick = world.pick(among(&[name, "west/127.0.0.1:3"])).await;
        assert_eq!(first(&pick), "127.0.0.1:2");
        assert_eq!(pick.endpoints[0].candidate, name);
        assert_eq!(pick.unknown_candidates, ["west/127.0.0.1:3"]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_writers_add_candidate_engines_and_unnamed_ones_expire() {
    let world = World::new(&[], |it| it.endpoints = vec!["candidates".to_owned()]).await;
    let pooled = || world.engines.current().engines.len();

    let refused = world.picks.pick(among(&ENGINES), READER).await.unwrap_err();
    assert_eq!(
        (refused.kind, pooled()),
        (FailureKind::FailedPrecondition, 0)
    );
    assert!(refused.message.contains("`write` permission"), "{refused}");

    assert_eq!(world.pick(among(&ENGINES)).await.endpoints.len(), 3);
    assert_eq!(pooled(), 4);

    for _ in 0..2 {
        sleep(Duration::from_secs(6 * 60)).await;
        let read = world.picks.pick(among(&ENGINES), READER).await;
        assert!(read.is_ok());
        world.pick(among(&ENGINES[..1])).await;
    }
    assert_eq!(pooled(), 1);
}

#[tokio::test(start_paused = true)]
async fn batch_keeps_samples_of_a_prompt_together_and_balances_engines() {
    // The lengths of a prefix that all prompts share, and of the rest.
    for (shared, own) in [(0, 20), (0, 1000), (2000, 200), (8000, 50)] {
        let world = World::new(&ENGINES, |_| {}).await;
        let prompt = |number: u32| tokens((0..shared).chain((0..own).map(|at| at * 99 + number)));

        // The samples of a prompt are not neighbours.
        let picks = world
            .batch((0..256).map(|at| prompt(at % 32)).collect())
            .await;

        for (at, pick) in picks.iter().enumerate() {
            assert_eq!(first(pick), first(&picks[at % 32]));
            assert_eq!(
                (pick.endpoints.len(), pick.reason == "batch"),
                (3, at >= 32)
            );
        }

        let load: Vec<_> = world.load().into_values().collect();
        assert_eq!(load, [64; 4], "{shared} and {own} tokens");
    }
}

#[tokio::test(start_paused = true)]
async fn many_samples_of_one_prompt_are_divided_and_few_are_not() {
    for (samples, expected) in [(8, vec![8]), (256, vec![64; 4])] {
        let world = World::new(&ENGINES, |_| {}).await;
        let request = v1::PickRequest {
            samples,
            ..tokens(0..4000)
        };
        world.batch(vec![request]).await;
        assert_eq!(Vec::from_iter(world.load().into_values()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_of_a_batch_that_finds_no_room_fails_alone() {
    let world = World::new(&ENGINES, |settings| settings.serve.streams_max = 1).await;
    let picks = world.batch(vec![tokens(0..9), tokens(0..99)]).await;
    assert_eq!(picks[0].error.as_ref().unwrap().code, "resource_exhausted");
    assert_eq!(world.load(), [(first(&picks[1]), 1)].into());
}

#[tokio::test(start_paused = true)]
async fn pick_with_a_list_of_messages_is_told_the_right_field() {
    let world = World::new(&ENGINES, |_| {}).await;
    let mut request = tokens(0..9);
    request.model.clear();
    request.input = Some(Input::Messages("[]".into()));

    let refused = world.picks.pick(request, WRITER).await.unwrap_err();

    assert!(refused.message.contains("in `chat`"), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn invalid_batch_pick_names_the_field_and_adds_no_load() {
    let world = World::new(&ENGINES, |_| {}).await;
    let changes: [(fn(&mut v1::PickRequest), _); 7] = [
        (|it| it.input = None, "input"),
        (|it| it.input = Some(Input::Text(String::new())), "input"),
        (|it| it.input = Some(Input::Chat("[]".into())), "input"),
        (
            |it| it.input = Some(Input::TokenIdsLe("abc".into())),
            "token_ids_le",
        ),
        (|it| it.ttl_ms = u32::MAX, "ttl_ms"),
        (|it| it.conversation = "c".repeat(513), "conversation"),
        (|it| it.candidates = vec!["c".repeat(513)], "candidates"),
    ];

    for (change, field) in changes {
        let mut request = tokens(0..9);
        change(&mut request);
        let batch = v1::PickBatchRequest {
            requests: vec![tokens(0..9), request],
            candidates: Vec::new(),
        };

        let refused = world.picks.pick_batch(batch, WRITER).await.unwrap_err();
        assert_eq!(refused.field.unwrap(), format!("requests[1].{field}"));
    }

    assert_eq!(world.load(), [].into());
}

#[tokio::test(start_paused = true)]
async fn model_comes_from_the_field_then_the_body_then_the_engine() {
    let world = World::new(&ENGINES[..1], |_| {}).await;
    let listed = ModelList::read(br#"{"data": [{"id": "listed", "owned_by": "vllm"}]}"#);
    world.engines.current().engines[0].listed(listed.unwrap());
    let chat = || Input::Chat(r#"{"model": "body", "messages": []}"#.into());

    for (model, input, expected) in [
        ("field", chat(), "field"),
        ("", chat(), "body"),
        ("", Input::Text("a".to_owned()), "listed"),
        ("", Input::TokenIdsLe("abcd".into()), "listed"),
    ] {
        let request = v1::PickRequest {
            model: model.to_owned(),
            input: Some(input),
            ..Default::default()
        };

        assert_eq!(world.pick(request).await.model, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn pick_without_a_model_is_refused_in_a_pool_with_several() {
    let world = World::new(&ENGINES[..2], |_| {}).await;
    for (engine, model) in world.engines.current().engines.iter().zip(["chat", "code"]) {
        list(engine, model, "vllm");
    }

    let request = v1::PickRequest {
        input: Some(Input::Text("a".to_owned())),
        ..Default::default()
    };
    let failure = world.picks.pick(request, WRITER).await.err().unwrap();

    assert_eq!(failure.kind, FailureKind::InvalidArgument);
}

fn list(engine: &pool_monitor::Engine, model: &str, owner: &str) {
    let list = format!(r#"{{"data": [{{"id": "{model}", "owned_by": "{owner}"}}]}}"#);
    engine.listed(ModelList::read(list.as_bytes()).unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_request_for_other_regions_gets_no_engine() {
    let world = World::new(&ENGINES, |_| {}).await;
    let confined = |regions: &[&str]| v1::PickRequest {
        regions: regions.iter().map(|name| (*name).to_owned()).collect(),
        ..tokens(0..100)
    };

    for (regions, expected) in [
        (&["us", "eu"][..], None),
        (&["us"], Some(FailureKind::FailedPrecondition)),
        (&["EU"], None),
        (&["US"], Some(FailureKind::FailedPrecondition)),
        (&["eu,us"], Some(FailureKind::InvalidArgument)),
        (&[""], Some(FailureKind::InvalidArgument)),
    ] {
        let picked = world.picks.pick(confined(regions), WRITER).await;
        let refusal = picked.err().map(|failure| failure.kind);
        assert_eq!(refusal, expected, "{regions:?}");
    }

    // Equal prompts follow each other, but not into another region.
    let picks = world.batch(vec![confined(&[]), confined(&["us"])]).await;
    let are_placed = Vec::from_iter(picks.iter().map(|pick| pick.error.is_none()));
    assert_eq!(are_placed, [true, false]);

    for (lists, is_allowed) in [
        (&[][..], true),
        (&["us, eu"], true),
        (&["us,eu", "us"], false),
        (&[""], false),
        (&["eu us"], false),
    ] {
        let values = lists.iter().map(|list: &&str| list.as_bytes());
        let checked = world.picks.check_regions_header(values);
        assert_eq!(checked.is_ok(), is_allowed, "{lists:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_model_that_only_a_peer_has_gets_no_engine() {
    let settings = PeerSettings {
        name: "ohio".to_owned(),
        url: ENGINES[1].to_owned(),
        region: None,
        key_file: None,
    };
    let peer = PoolEndpoint {
        peer: Some(Arc::new(settings)),
        ..PoolEndpoint::new("ohio", ENGINES[1].parse().unwrap())
    };
    let view = PoolView {
        peers: vec![Arc::new(peer)],
        ..pool(&ENGINES[..1])
    };
    let world = World::of_view(view, |_| {}).await;
    let snapshot = world.engines.current();
    list(&snapshot.engines[0], "near", "");
    list(&snapshot.peers[0], "m", "");

    let refused = world.picks.pick(tokens(0..9), WRITER).await.unwrap_err();
    assert_eq!(refused.kind, FailureKind::NotFound);
    assert!(refused.message.contains("ohio"), "{}", refused.message);
    assert_eq!(world.load(), [].into());

    let request = v1::PickRequest {
        model: "near".to_owned(),
        ..tokens(0..9)
    };
    assert_eq!(first(&world.pick(request).await), ENGINES[0]);
}

#[tokio::test(start_paused = true)]
async fn sglang_decode_pick_includes_a_prefill_engine_and_a_bootstrap_room() {
    let with_role = |address: &str, role: &str| {
        let mut endpoint = PoolEndpoint::new(address, address.parse().unwrap());
        let label = "llm-d.ai/role".to_owned();
        endpoint.labels.insert(label, role.to_owned());
        Arc::new(endpoint)
    };
    let view = PoolView {
        endpoints: vec![
            with_role(ENGINES[0], "decode"),
            with_role(ENGINES[1], "decode"),
        ],
        prefill_endpoints: vec![with_role(ENGINES[2], "prefill")],
        ..pool(&[])
    };
    let world = World::of_view(view, |settings| settings.transfers_kv = true).await;
    for engine in world.engines.current().all() {
        list(engine, "m", "sglang");
    }

    let picks = world.batch(vec![tokens(0..100); 2]).await;
    assert_eq!((&*picks[1].reason, picks[1].endpoints.len()), ("batch", 1));
    let [one, other] = [0, 1].map(|index| picks[index].prefill.clone().unwrap());
    assert_eq!(
        (&*one.address, &*one.bootstrap_host, one.bootstrap_port),
        (ENGINES[2], "127.0.0.1", 8998)
    );
    assert_ne!(one.bootstrap_room, other.bootstrap_room);

    assert_eq!(world.load()[ENGINES[2]], 2);
    assert!(world.send(report(&picks[0], Event::FirstToken), WRITER));
    assert!(world.send(report(&picks[1], Event::Cancelled), WRITER));
    assert_eq!(world.load(), [(first(&picks[0]), 1)].into());
}
