//! What a request costs on each way to an engine: processor time of everything between the
//! client and the engine, and delay.
//!
//! Engines answer at once, so that only the way to them is measured. Nine tenths of a prompt are
//! one of seven system messages. The last tenth is new each time, like a conversation's next turn.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use loadtest_engines::{Process, Program, free_port, free_ports, loopback, wait_for_port};
use serde_json::json;
use tempfile::TempDir;

use crate::Report;
use crate::gateway::command::world::{
    CHAT, HOST, MODEL, decides_by, echoes, fallbacks, text, total_processor_seconds, tracking,
};
use crate::gateway::index::TOKENIZER;
use crate::gateway::{
    EchoEngine, Envoy, Gateway, GatewayProcess, GatewaySetup, Index, LIMIT, MakeRequest, Manifests,
    Mode, Pool, Programs, Steady, post,
};
use crate::quantiles::Quantiles;
use crate::usage::machine;

/// What is measured.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The ways, measured one after another.
    #[arg(long, value_enum, value_delimiter = ',',
          default_values_t = [Way::Floor, Way::Envoy, Way::Load, Way::Standalone, Way::Tracking, Way::Gateway])]
    ways: Vec<Way>,
    /// Tokens of a prompt, of the test model.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 8_000])]
    prompt_tokens: Vec<usize>,
    /// Connections, each with a request under way all the time.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16])]
    connections: Vec<usize>,
    /// Seconds of each row.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
}

/// What is between the client and the engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Way {
    /// Envoy with a picker that only names an endpoint.
    Floor,
    /// The same Envoy without a picker, engines in turn.
    Envoy,
    /// The same Envoy, with `kvatlas epp` that picks by load.
    Load,
    /// The same, with `kvatlas standalone`: picker and scorer in one process.
    Standalone,
    /// The same, with a picker that asks a scorer in another process.
    Tracking,
    /// `kvatlas gateway` that asks a scorer, and no Envoy.
    Gateway,
}

/// Different system messages.
const GROUPS: usize = 7;

const COLUMNS: &[&str] = &[
    "way",
    "tokens",
    "connections",
    "requests/s",
    "p50 ms",
    "p99 ms",
    "requests per processor second",
    "of the floor",
    "processor ms: envoy",
    "others",
];

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let engines = echoes(4).await?;
    let title = format!("Ways to an engine, {} s each ({})", args.seconds, machine());
    let mut report = Report::new(title, COLUMNS);
    // The floor's requests per processor second, by tokens and connections.
    let mut floor = Vec::new();
    for way in &args.ways {
        let route = Box::pin(Route::start(*way, programs, &engines)).await?;
        for tokens in &args.prompt_tokens {
            let prompts = prompts(*tokens);
            for connections in &args.connections {
                let load = |seconds| {
                    let time = Duration::from_secs(seconds);
                    Steady::run(route.address, *connections, time, &prompts)
                };
                // Caches warm up.
                load(1).await;
                let (before, began) = (route.processor_seconds()?, Instant::now());
                let answers = load(args.seconds).await;
                let took = began.elapsed().as_secs_f64();
                let after = route.processor_seconds()?;
                ensure!(!answers.is_empty(), "nothing was answered");
                let requests = answers.len() as f64;
                let [envoy, others] = [0, 1].map(|at| (after[at] - before[at]) / requests);
                let rate = 1.0 / (envoy + others);
                let cell = (*tokens, *connections);
                if *way == Way::Floor {
                    floor.push((cell, rate));
                }
                let of = floor.iter().find(|(of, _)| *of == cell);
                let name = way.to_possible_value();
                let name = name.map_or_else(String::new, |name| name.get_name().to_owned());
                let failed = answers.iter().find(|answer| answer.status != 200);
                report.check(failed.is_none(), || format!("{name}, {cell:?}: {failed:?}"));
                let times = answers.iter().map(|answer| answer.took.as_secs_f64() * 1e3);
                let times = Quantiles::of(times.collect());
                report.row([
                    name,
                    tokens.to_string(),
                    connections.to_string(),
                    format!("{:.0}", requests / took),
                    format!("{:.2}", times.at(0.5)),
                    format!("{:.2}", times.at(0.99)),
                    format!("{rate:.0}"),
                    of.map_or_else(String::new, |(_, floor)| format!("{:.2}", rate / floor)),
                    format!("{:.2}", envoy * 1e3),
                    format!("{:.2}", others * 1e3),
                ]);
            }
        }
        if let Some(picker) = route.metrics {
            let by_load = fallbacks(picker).await?;
            report.check(by_load == 0.0, || {
                format!("{way:?}: {by_load} requests went by load, because the scorer was late")
            });
        }
    }
    Ok(vec![report])
}

/// Makes requests of about `tokens` tokens.
pub(super) fn prompts(tokens: usize) -> MakeRequest {
    let shared: Vec<String> = (0..GROUPS)
        .map(|group| text(tokens * 9 / 10, group as u64))
        .collect();
    Arc::new(move |number| {
        let shared = &shared[number % GROUPS];
        let seed = rand::random::<u64>();
        let last = text(tokens / 10, seed);
        let body = json!({
            "model": MODEL, "max_tokens": 1, "messages": [
                {"role": "system", "content": shared},
                {"role": "user", "content": format!("{seed} {last}")},
            ],
        });
        (post(HOST, CHAT, &body), None)
    })
}

/// The running processes of a [`Way`].
struct Route {
    address: SocketAddr,
    /// Envoy's process id.
    envoy: Option<u32>,
    /// The ids of all other processes.
    others: Vec<u32>,
    /// Where a picker that asks a scorer has its metrics.
    metrics: Option<SocketAddr>,
    /// The processes are killed when this is dropped.
    _running: Box<dyn Any>,
}

impl Route {
    async fn start(way: Way, programs: &Programs, engines: &[EchoEngine]) -> Result<Self> {
        let engines: Vec<_> = engines.iter().map(EchoEngine::address).collect();
        match way {
            Way::Envoy | Way::Floor => Self::plain(way, programs, &engines).await,
            Way::Standalone => Self::standalone(programs, &engines).await,
            Way::Load => {
                let manifests = Manifests::new(&engines, Mode::Load);
                let mut setup = GatewaySetup::new(Pool::OriginalDst, manifests);
                setup.settings.push("epp.strategy=load".to_owned());
                let gateway = Gateway::start(programs, &setup).await?;
                decides_by(&gateway, "load").await?;
                Ok(Self {
                    address: gateway.envoy.inference,
                    envoy: Some(gateway.envoy.process.id()),
                    others: vec![gateway.picker.process.id()],
                    metrics: None,
                    _running: Box::new(gateway),
                })
            }
            Way::Tracking => {
                let index = Index::start(programs, MODEL).await?;
                let gateway = tracking(programs, &engines, index.grpc).await?;
                Ok(Self {
                    address: gateway.envoy.inference,
                    envoy: Some(gateway.envoy.process.id()),
                    others: vec![gateway.picker.process.id(), index.process.id()],
                    metrics: Some(gateway.picker.http),
                    _running: Box::new((gateway, index)),
                })
            }
            Way::Gateway => {
                let index = Index::start(programs, MODEL).await?;
                let scorer = Some(index.grpc);
                let gateway =
                    GatewayProcess::start(&programs.kvatlas, &engines, scorer.as_slice(), &[])
                        .await?;
                Ok(Self {
                    address: gateway.address,
                    envoy: None,
                    others: vec![gateway.process.id(), index.process.id()],
                    metrics: None,
                    _running: Box::new((gateway, index)),
                })
            }
        }
    }

    /// Envoy, and the picker that only names endpoints.
    async fn plain(way: Way, programs: &Programs, engines: &[SocketAddr]) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let port = free_port().await?;
        let mut args = vec!["pick-in-turn".to_owned(), format!("--port={port}")];
        args.extend(engines.iter().map(|engine| format!("--endpoint={engine}")));
        let this = std::env::current_exe()?;
        let picker = Program::new(&this, folder.path(), "pick-in-turn", args).start()?;
        wait_for_port(port, LIMIT).await?;
        Self::behind_envoy(picker, port, way == Way::Envoy, programs, engines, folder).await
    }

    async fn standalone(programs: &Programs, engines: &[SocketAddr]) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let [ext_proc, health, events, grpc, http] = free_ports().await?.map(loopback);
        let serve = json!({"health_checking": true});
        let settings = json!({
            "epp": {"grpc": ext_proc, "health": health, "endpoints": engines, "serve": serve},
            "ingest": {"bind": [{"address": format!("tcp://{events}")}]},
            "scorer": {"grpc": grpc, "http": http},
            "models": [{"name": MODEL, "source": TOKENIZER, "block_size": 64}],
        });
        let (kvatlas, role) = (&programs.kvatlas, "standalone");
        let mut picker = Program::role(kvatlas, folder.path(), role, role, &settings)?.start()?;
        picker.ready(http.port(), LIMIT).await?;
        let route = Self::behind_envoy(picker, ext_proc.port(), false, programs, engines, folder);
        Ok(Self {
            metrics: Some(http),
            ..route.await?
        })
    }

    /// Starts Envoy in front of the picker at `port`. With `bypass`, requests skip the picker.
    async fn behind_envoy(
        picker: Process,
        port: u16,
        bypass: bool,
        programs: &Programs,
        engines: &[SocketAddr],
        folder: TempDir,
    ) -> Result<Self> {
        let setup = GatewaySetup::new(Pool::OriginalDst, Manifests::new(engines, Mode::Load));
        let envoy = Envoy::start(programs, &setup, port, folder.path()).await?;
        envoy.picker_is_healthy().await?;
        Ok(Self {
            address: if bypass { envoy.plain } else { envoy.inference },
            envoy: Some(envoy.process.id()),
            others: vec![picker.id()],
            metrics: None,
            _running: Box::new((envoy, picker, folder)),
        })
    }

    /// Processor time so far of Envoy, and of everything else, in seconds.
    fn processor_seconds(&self) -> Result<[f64; 2]> {
        let envoy = total_processor_seconds(self.envoy.as_slice())?;
        Ok([envoy, total_processor_seconds(&self.others)?])
    }
}
