//! Measures the CPU time and latency that each proxy setup adds between the client and the engine.
//!
//! Engines answer at once, so that only the way to them is measured. Nine tenths of a prompt are
//! one of seven system messages. The last tenth is new each time, like a conversation's next turn.
//!
//! The setups run side by side, and their background work is counted throughout.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use loadtest_testbed::{Credentials, Port, Role, Server, Testbed};
use serde_json::json;

use crate::Report;
use crate::baseline::BaselineServer;
use crate::gateway::command::world::{
    CHAT, HOST, MODEL, decides_by, echoes, fallbacks, text, tracking,
};
use crate::gateway::envoy::PLAIN_PICKER;
use crate::gateway::index::{TOKENIZER, start_index_on};
use crate::gateway::{
    EchoEngine, Envoy, EnvoyClusterKind, EnvoyWithPicker, GatewaySetup, MakeRequest, Manifests,
    PickingMode, Programs, SteadyLoad, post, start_gateway, start_index,
};
use crate::measure::{BenchmarkSubject, NamedSubject, measure, parse_seconds};
use crate::report::name_of;
use crate::usage::machine;

/// What is measured.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The ways, measured in alternating slices.
    #[arg(long, value_enum, value_delimiter = ',',
          default_values_t = [ProxySetup::Floor, ProxySetup::Envoy, ProxySetup::Load, ProxySetup::Standalone, ProxySetup::Tracking, ProxySetup::Gateway])]
    ways: Vec<ProxySetup>,
    /// Tokens of a prompt, of the test model.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 8_000])]
    prompt_tokens: Vec<usize>,
    /// Connections, each with a request under way all the time.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16])]
    connections: Vec<usize>,
    /// Seconds of each row.
    #[arg(long, default_value = "5", value_parser = parse_seconds)]
    seconds: Duration,
}

/// What is between the client and the engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ProxySetup {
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
    /// As `tracking`, but Envoy asks the picker without TLS.
    TrackingPlain,
    /// As `tracking`, but the picker also asks the scorer with TLS and a token.
    TrackingTls,
    /// `kvatlas gateway` that asks a scorer, and no Envoy.
    Gateway,
}

/// Slices of each row.
const SLICES: u32 = 10;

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
    let pool: Vec<_> = engines.iter().map(EchoEngine::address).collect();
    let mut routes = Vec::new();
    for &way in &args.ways {
        routes.push(Box::pin(RunningProxySetup::start(way, programs, &pool)).await?);
    }

    let title = format!("Ways to an engine, {:?} each ({})", args.seconds, machine());
    let mut report = Report::new(title, COLUMNS);
    for &tokens in &args.prompt_tokens {
        for &connections in &args.connections {
            add_rows(&mut report, args, &routes, tokens, connections).await?;
        }
    }

    for (way, route) in args.ways.iter().zip(&routes) {
        if let Some((picker, before)) = route.fallbacks {
            let by_load = fallbacks(picker).await? - before;
            report.check(by_load == 0.0, || {
                format!("{way:?}: {by_load} requests went by load, because the scorer was late")
            });
        }
    }
    Ok(vec![report])
}

async fn add_rows(
    report: &mut Report,
    args: &Args,
    routes: &[RunningProxySetup],
    tokens: usize,
    connections: usize,
) -> Result<()> {
    let side = |(way, route)| NamedSubject {
        name: name_of(way),
        subject: ClientLoad {
            route,
            prompts: prompts(tokens),
            connections,
            slice: args.seconds / SLICES,
            latencies: Vec::new(),
        },
    };
    let mut sides = Vec::from_iter(args.ways.iter().zip(routes).map(side));
    let costs = measure(&mut sides, args.seconds * u32::try_from(routes.len())?).await?;

    let floor = args.ways.iter().position(|&way| way == ProxySetup::Floor);
    let floor = floor.map(|position| costs[position].cpu_seconds_per_operation());
    for (side, cost) in sides.into_iter().zip(costs) {
        let all = cost.cpu_seconds_per_operation();
        let has_envoy = side.subject.route.envoy.is_some();
        let envoy = if has_envoy {
            cost.cpu_seconds_by_process[0]
        } else {
            0.0
        };

        report.row([
            side.name,
            tokens.to_string(),
            connections.to_string(),
            format!("{:.0}", cost.operations_per_second),
            format!("{:.2}", cost.latency_seconds.at(0.5) * 1e3),
            format!("{:.2}", cost.latency_seconds.at(0.99) * 1e3),
            format!("{:.0}", 1.0 / all),
            floor.map_or_else(String::new, |floor| format!("{:.2}", floor / all)),
            format!("{:.2}", envoy * 1e3),
            format!("{:.2}", (all - envoy) * 1e3),
        ]);
    }
    Ok(())
}

/// The clients of one row.
struct ClientLoad<'a> {
    route: &'a RunningProxySetup,
    prompts: MakeRequest,
    connections: usize,
    slice: Duration,
    latencies: Vec<Duration>,
}

impl BenchmarkSubject for ClientLoad<'_> {
    fn process_ids(&self) -> Result<Vec<u32>> {
        let envoy = self.route.envoy.iter().map(|envoy| &envoy.server);
        envoy.chain(&self.route.others).map(Server::id).collect()
    }

    async fn run_slice(&mut self) -> Result<u64> {
        let address = self.route.address;
        for answer in SteadyLoad::run(address, self.connections, self.slice, &self.prompts).await {
            ensure!(answer.status == 200, "a request has failed: {answer:?}");
            self.latencies.push(answer.took);
        }

        ensure!(!self.latencies.is_empty(), "nothing was answered");
        Ok(self.latencies.len() as u64)
    }

    fn take_latencies(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.latencies)
    }
}

/// Makes requests of about `tokens` tokens.
fn prompts(tokens: usize) -> MakeRequest {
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

/// The running processes of a [`ProxySetup`].
struct RunningProxySetup {
    address: SocketAddr,
    envoy: Option<Envoy>,
    others: Vec<Server>,
    /// The HTTP address of a picker that asks a scorer, and its fallbacks before the measurement.
    fallbacks: Option<(SocketAddr, f64)>,
}

impl RunningProxySetup {
    async fn start(way: ProxySetup, programs: &Programs, engines: &[SocketAddr]) -> Result<Self> {
        match way {
            ProxySetup::Envoy | ProxySetup::Floor | ProxySetup::Standalone => {
                Self::without_epp(way, programs, engines).await
            }
            ProxySetup::Load => {
                let manifests = Manifests::new(engines, PickingMode::Load);
                let mut setup = GatewaySetup::new(EnvoyClusterKind::OriginalDst, manifests);
                setup.settings.push("epp.strategy=load".to_owned());
                let gateway = EnvoyWithPicker::start(programs, &setup).await?;
                decides_by(&gateway, "load").await?;
                Ok(Self::behind(gateway.envoy, vec![gateway.picker]))
            }
            ProxySetup::Tracking => {
                let index = start_index(programs, MODEL).await?;
                let gateway = tracking(programs, engines, index.address(Port::Grpc)).await?;
                Self::with_scorer(gateway, index).await
            }
            ProxySetup::TrackingPlain | ProxySetup::TrackingTls => {
                Self::with_access(way, programs, engines).await
            }
            ProxySetup::Gateway => {
                let index = start_index(programs, MODEL).await?;
                let scorers = [index.address(Port::Grpc)];
                let gateway = start_gateway(&programs.kvatlas, engines, &scorers, &[]).await?;
                Ok(Self {
                    address: gateway.address(Port::Listen),
                    envoy: None,
                    others: vec![gateway, index],
                    fallbacks: None,
                })
            }
        }
    }

    /// Envoy, with a standalone or with the picker that only names endpoints.
    async fn without_epp(
        way: ProxySetup,
        programs: &Programs,
        engines: &[SocketAddr],
    ) -> Result<Self> {
        let bed = Testbed::new(&programs.kvatlas)?;
        let (picker, port) = if way == ProxySetup::Standalone {
            let mut picker = bed.server("standalone", Role::StandaloneWithPicker).await?;
            picker.set(json!({
                "epp": {"endpoints": engines, "serve": {"health_checking": true}},
                "models": [{"name": MODEL, "source": TOKENIZER, "block_size": 64}],
            }));
            picker.start().await?;
            (picker, Port::ExtProc)
        } else {
            let picker = BaselineServer::PickInTurn(engines.to_vec());
            (picker.start(&bed).await?, Port::Listen)
        };

        let setup = GatewaySetup::new(
            EnvoyClusterKind::OriginalDst,
            Manifests::new(engines, PickingMode::Load),
        );
        let envoy = Envoy::start(programs, &setup, picker.address(port).port(), &bed).await?;
        envoy.picker_is_healthy().await?;

        Ok(Self {
            address: if way == ProxySetup::Envoy {
                envoy.plain
            } else {
                envoy.inference
            },
            fallbacks: (way == ProxySetup::Standalone).then(|| (picker.address(Port::Http), 0.0)),
            ..Self::behind(envoy, vec![picker])
        })
    }

    /// A picker and a scorer, either both with TLS or both without.
    async fn with_access(
        way: ProxySetup,
        programs: &Programs,
        engines: &[SocketAddr],
    ) -> Result<Self> {
        let mut bed = Testbed::new(&programs.kvatlas)?;
        let access = if way == ProxySetup::TrackingTls {
            let credentials = Credentials::make(bed.folder())?;
            credentials.protect(&mut bed.settings);
            format!("access={}", credentials.of_caller())
        } else {
            PLAIN_PICKER.to_owned()
        };
        let index = start_index_on(&bed, MODEL).await?;

        let manifests = Manifests::new(engines, PickingMode::Tracking);
        let mut setup = GatewaySetup::new(EnvoyClusterKind::OriginalDst, manifests).patient();
        let scorers = format!("epp.scorers={}", json!([index.url(Port::Grpc)]));
        setup.settings.extend([scorers, access]);

        let gateway = EnvoyWithPicker::start(programs, &setup).await?;
        decides_by(&gateway, "tracking").await?;
        Self::with_scorer(gateway, index).await
    }

    async fn with_scorer(gateway: EnvoyWithPicker, index: Server) -> Result<Self> {
        let picker = gateway.picker.address(Port::Http);
        Ok(Self {
            fallbacks: Some((picker, fallbacks(picker).await?)),
            ..Self::behind(gateway.envoy, vec![gateway.picker, index])
        })
    }

    fn behind(envoy: Envoy, others: Vec<Server>) -> Self {
        Self {
            address: envoy.inference,
            envoy: Some(envoy),
            others,
            fallbacks: None,
        }
    }
}
