//! The model that a request names answers, or the client gets an error (I11).
//!
//! A seed draws a pool, and then outages, restarts, new weights, loads and evictions. After each change it sends
//! listed, mistyped and forgotten names to the gateway, and to a picker whose caller sends the request itself.

mod engine;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKind;
use common_openai::Headers;
use loadtest_scripted_engine::wire;
use pool_discovery::{Discovery, PoolEndpoint, PoolView, Strategy};
use pool_monitor::{Engines, MonitorSettings};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use router_decision::{Decide, Decider, PickerSettings, RouteRequest, Scorers, Subset};
use router_gateway::{Gateway, GatewaySettings, Keys};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::engine::{ADAPTER_ROUTES, Process, StandIn};
use crate::cluster::{Port, SCRAPE_INTERVAL};

const KINDS: [EngineKind; 4] = [
    EngineKind::Sglang,
    EngineKind::Sglang,
    EngineKind::Vllm,
    EngineKind::LlamaServer,
];
const BASES: [&str; 3] = ["chat", "code", "qwen:8b"];
const ADAPTERS: [&str; 2] = ["sql", "step:2"];
/// A configured alias of `chat`.
const ALIAS: &str = "gpt";
const MISTYPED: [&str; 8] = [
    "Code",
    "chat:",
    "chat: ",
    " sql",
    "sql ",
    "qwen",
    "8b",
    "other:sql",
];

/// Only the gateway reads the model on the last of these.
const OTHER_ROUTES: [&str; 3] = ["/v1/responses", "/v1/rerank", UNREAD_ROUTE];
const UNREAD_ROUTE: &str = "/v1/audio/speech";

/// Models are listed every 2 s. No engine starts in less time.
const INTERVAL: Duration = Duration::from_millis(2_100);
const PAUSES_MS: [u64; 4] = [0, 10, 500, 2_100];
const CHANGES: usize = 16;
const REQUESTS_PER_CHANGE: usize = 12;

#[test]
fn named_weights_answer_on_the_first_seeds() {
    let mut served_by_adapter = 0;
    // In seed 42, a new gateway gets an unread route before the engines have listed their models. In
    // seed 85, an SGLang with a colon in its name has just got new weights.
    for seed in (0..12).chain([42, 85]) {
        let run = play(seed);
        assert!(run.violations.is_empty(), "seed {seed}\n{}", run.log);
        served_by_adapter += run.served_by_adapter;
    }
    assert_ne!(served_by_adapter, 0);
}

#[test]
#[ignore = "takes an hour; a command of its own"]
fn named_weights_answer_on_many_seeds() {
    crate::check_many_seeds(|seed| {
        let run = play(seed);
        (run.violations, run.log)
    });
}

#[derive(Default)]
struct Run {
    violations: Vec<String>,
    served_by_adapter: usize,
    log: String,
}

struct World {
    random: SmallRng,
    engines: Vec<Arc<StandIn>>,
    routers: Routers,
    run: Run,
}

/// A gateway and a picker, which share nothing.
struct Routers {
    gateway: Port,
    picker: Arc<Decider>,
    started_at: Instant,
    _monitors: JoinSet<()>,
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn play(seed: u64) -> Run {
    let mut world = World::new(seed);
    for _ in 0..CHANGES {
        for _ in 0..REQUESTS_PER_CHANGE {
            world.request().await;
        }

        world.change();
        let pause_ms = world.draw(&PAUSES_MS);
        sleep(Duration::from_millis(pause_ms)).await;
        world.log(&format!("{pause_ms} ms pass"));
    }
    world.run
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let hosts = 1..=random.random_range(1..=4_u8);
        let stand_in = |host| StandIn {
            kind: *KINDS.choose(&mut random).unwrap(),
            address: ([10, 0, 0, host], 8000).into(),
            state: watch::Sender::new((None, Instant::now())),
        };
        let engines = Vec::from_iter(hosts.map(stand_in).map(Arc::new));

        let network = engines.clone();
        common_engine::connect_in_memory(move |address| {
            Box::pin(ready(Arc::clone(engine_at(&network, address)).connect()))
        });

        let mut world = Self {
            random,
            routers: Routers::start(&engines),
            engines,
            run: Run::default(),
        };
        for engine in world.engines.clone() {
            let process = world.draw_process(engine.kind);
            world.set(&engine, Some(process));
        }
        world
    }

    fn draw<T: Clone>(&mut self, items: &[T]) -> T {
        items.choose(&mut self.random).unwrap().clone()
    }

    fn log(&mut self, text: &str) {
        writeln!(self.run.log, "{text}").unwrap();
    }

    fn set(&mut self, engine: &StandIn, process: Option<Process>) {
        self.log(&format!("{} is {process:?}", engine.address));
        engine.set(process);
    }

    fn draw_process(&mut self, kind: EngineKind) -> Process {
        let base = self.draw(&BASES);
        let has_lora = kind != EngineKind::LlamaServer && self.random.random_bool(0.7);
        let is_loaded = |_: &&str| has_lora && self.random.random_bool(0.6);

        Process {
            kind,
            base,
            listed_base: base,
            has_lora,
            adapters: ADAPTERS.into_iter().filter(is_loaded).collect(),
            evicted: BTreeSet::new(),
        }
    }

    fn change(&mut self) {
        // A picker that has never reached any engine cannot check names.
        let has_engine = self.engines.iter().any(|engine| engine.process().is_some());
        if has_engine && self.random.random_bool(0.25) {
            self.log("the gateway and the picker restart");
            self.routers = Routers::start(&self.engines);
            return;
        }

        let engine = self.draw(&self.engines.clone());
        let Some(mut process) = engine.process() else {
            if is_settled(&engine) {
                let process = self.draw_process(engine.kind);
                self.set(&engine, Some(process));
            }
            return;
        };

        let adapter = self.draw(&ADAPTERS);
        let is_sglang = process.kind == EngineKind::Sglang;
        match self.random.random_range(0..4) {
            0 if is_sglang => process.listed_base = self.draw(&["/new", "s3://new"]),
            1 if process.has_lora => {
                process.adapters.insert(adapter);
            }
            2 if process.adapters.remove(adapter) => {
                process.evicted.extend(is_sglang.then_some(adapter));
            }
            _ => return self.set(&engine, None),
        }
        self.set(&engine, Some(process));
    }

    fn draw_name(&mut self) -> Name {
        let base = self.draw(&BASES);
        let adapter = self.draw(&ADAPTERS);
        let (text, base, adapter) = match self.random.random_range(0..8) {
            0 | 1 => (base.to_owned(), Some(base), None),
            2 | 3 => (adapter.to_owned(), None, Some(adapter)),
            4 | 5 => (format!("{base}:{adapter}"), Some(base), Some(adapter)),
            6 => (ALIAS.to_owned(), Some("chat"), None),
            _ => (self.draw(&MISTYPED).to_owned(), Some("no model"), None),
        };
        Name {
            text,
            base,
            adapter,
        }
    }

    async fn request(&mut self) {
        let name = self.draw_name();
        let route = self.draw(&[&ADAPTER_ROUTES[..], &OTHER_ROUTES[..]].concat());
        let body = json!({"model": name.text, "prompt": self.random.random::<u32>().to_string()});

        // The served name of an SGLang with new weights takes a second query.
        let is_router_new = self.routers.started_at.elapsed() < Duration::from_millis(10);
        let is_known = |process: &Process| process.listed_base == process.base || !is_router_new;
        let has_server = self.engines.iter().any(|engine| {
            is_settled(engine)
                && engine
                    .process()
                    .is_some_and(|it| is_known(&it) && name.is_applied_by(&it, route))
        });
        let answer = self.routers.ask_gateway(route, &body.to_string()).await;
        self.judge("gateway", route, &name, &[answer], has_server);

        // Nobody retries for the picker, so it may choose an engine that has just changed.
        if route != UNREAD_ROUTE {
            let is_due = has_server && self.engines.iter().all(|engine| is_settled(engine));
            let answers = self
                .routers
                .ask_picker(route, &body.to_string(), &self.engines)
                .await;
            self.judge("picker", route, &name, &answers, is_due);
        }
    }

    /// `answers` are those of the first choice and of each fallback.
    fn judge(
        &mut self,
        front_end: &str,
        route: &str,
        name: &Name,
        answers: &[(u16, Value)],
        is_due: bool,
    ) {
        let mut faults = Vec::new();
        for (_, weights) in answers.iter().filter(|(status, _)| *status == 200) {
            let has_base = name.base.is_none_or(|base| weights["base"] == base);
            if !has_base || weights["adapter"].as_str() != name.adapter {
                faults.push("other weights answer");
            }
            self.run.served_by_adapter += usize::from(name.adapter.is_some());
        }
        if is_due && answers[0].0 != 200 {
            faults.push("a listed name is not served");
        }

        for fault in faults {
            self.log(&format!(
                "!! {front_end}, {route}, `{}`: {fault}: {answers:?}",
                name.text
            ));
            self.run.violations.push(format!("{front_end}: {fault}"));
        }
    }
}

/// A name, with the weights that it means. A plain adapter may have any base model.
struct Name {
    text: String,
    base: Option<&'static str>,
    adapter: Option<&'static str>,
}

impl Name {
    fn is_applied_by(&self, process: &Process, route: &str) -> bool {
        let is_vllm = process.kind == EngineKind::Vllm;
        let has_base = self.base.is_none_or(|base| base == process.base);
        let Some(adapter) = self.adapter else {
            return has_base && !(is_vllm && self.text == ALIAS);
        };

        let is_applied = if is_vllm {
            route != UNREAD_ROUTE || self.text == adapter
        } else {
            ADAPTER_ROUTES.contains(&route)
        };
        has_base && process.adapters.contains(adapter) && is_applied
    }
}

impl Routers {
    fn start(engines: &[Arc<StandIn>]) -> Self {
        let mut monitors = JoinSet::new();
        let mut start_decider = || {
            let endpoint = |engine: &Arc<StandIn>| {
                Arc::new(PoolEndpoint::new(
                    engine.address.to_string(),
                    engine.address,
                ))
            };
            let pool = Discovery::fixed(PoolView {
                synced: true,
                strategy: Strategy::LoadOnly,
                endpoints: engines.iter().map(endpoint).collect(),
                ..PoolView::default()
            });
            let monitor = MonitorSettings {
                interval: SCRAPE_INTERVAL,
                ..MonitorSettings::default()
            };
            let engines = Arc::new(Engines::new(monitor, pool.views()).unwrap());
            monitors.spawn(Arc::clone(&engines).run());

            let aliases = [ALIAS, "chat"].map(|name| (name.to_owned(), "chat".to_owned()));
            let settings = PickerSettings {
                choices: 4,
                model_names: aliases.clone().into(),
                model_aliases: aliases.into(),
                ..PickerSettings::default()
            };
            let scorers = Arc::new(Scorers::start(PickerSettings::default()));
            Arc::new(Decider::new(engines, scorers, settings))
        };

        let picker = start_decider();
        let decider = start_decider();
        let monitor = Arc::clone(decider.engines());
        let keys = Arc::new(Keys::default());
        let gateway = Gateway::new(decider, monitor, keys, || true, GatewaySettings::default());
        Self {
            gateway: Port::serving(gateway),
            picker,
            started_at: Instant::now(),
            _monitors: monitors,
        }
    }

    async fn ask_gateway(&self, route: &str, body: &str) -> (u16, Value) {
        let request = format!(
            "POST {route} HTTP/1.1\r\nhost: home\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = self.gateway.connect();
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut answer = String::new();
        while let Some(piece) = wire::read(&mut stream).await {
            answer.push_str(&piece);
        }

        // The body may be one chunk.
        let json = &answer[answer.find('{').unwrap()..=answer.rfind('}').unwrap()];
        (wire::status_of(&answer).unwrap(), json.parse().unwrap())
    }

    /// The answers of all endpoints that the picker names.
    async fn ask_picker(
        &self,
        route: &str,
        body: &str,
        engines: &[Arc<StandIn>],
    ) -> Vec<(u16, Value)> {
        let request = RouteRequest {
            request_id: String::new(),
            path: route.to_owned(),
            headers: Headers::default(),
            body: Some(body.to_owned().into()),
            tokens: None,
            subset: Subset::Whole,
            client: None,
            arrived: Instant::now(),
            deadline: Instant::now() + GatewaySettings::default().decision_timeout,
        };
        let routed = match self.picker.decide(request).await {
            Ok(routed) => routed,
            Err(refused) => return vec![(refused.kind.status(), refused.message.into())],
        };

        let body = routed.body.as_deref().unwrap_or(body.as_bytes());
        let answer_of = |address| match engine_at(engines, address).process() {
            Some(process) => process.answer(route, body),
            None => (503, Value::Null),
        };
        routed
            .endpoints
            .iter()
            .map(|engine| answer_of(engine.id.address))
            .collect()
    }
}

fn engine_at(engines: &[Arc<StandIn>], address: SocketAddr) -> &Arc<StandIn> {
    engines
        .iter()
        .find(|engine| engine.address == address)
        .unwrap()
}

fn is_settled(engine: &StandIn) -> bool {
    engine.state.borrow().1.elapsed() >= INTERVAL
}
