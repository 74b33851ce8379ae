//! Simulated vLLM engines as a process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use simulator::engine::{EngineConfig, Lora, VllmVersion};
use simulator::{
    DisaggregationMode, EngineSim, EventsEndpoint, Faults, SecondaryTiersConfig, SimConfig,
    Tokenizer, port_above, start_worker,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

#[tokio::main]
#[expect(clippy::print_stdout, reason = "callers read the addresses")]
async fn main() -> Result<()> {
    let args = Args::parse();
    let faults = Faults {
        lost_percent: args.lost_percent,
        ..Faults::default()
    };
    let leader = args.worker_of.clone();
    let configs = args.engines()?;

    // A caller may send a signal as soon as it has read the addresses.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let mut engines = Vec::with_capacity(configs.len());
    let mut workers = JoinSet::new();
    for config in configs {
        if let Some(leader) = &leader {
            workers.spawn(start_worker(&config, leader).await?.join_all());
            continue;
        }

        let name = config.name.clone();
        let engine = EngineSim::start(config).await?;
        engine.set_faults(faults.clone());
        let line = serde_json::json!({
            "engine": name,
            "http": engine.address(),
            "events": engine.events_address(),
            "replay": engine.replay_address(),
            "p2p": engine.p2p_address(),
        });
        println!("{line}");
        engines.push(engine);
    }

    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    for engine in engines {
        engine.stop().await;
    }
    Ok(())
}

/// Simulated vLLM engines: OpenAI HTTP, metrics, KV events.
#[derive(Parser)]
struct Args {
    /// How many engines, unless `--listen` is given several times.
    #[arg(long, default_value_t = 1)]
    engines: u16,
    /// Where the first engine listens; the next ones take the next ports. Given
    /// several times: one engine each. Port 0 takes any.
    #[arg(long, default_value = "127.0.0.1:8000")]
    listen: Vec<SocketAddr>,
    /// Answers name their engine in `x-engine`: this, and the engine's number.
    #[arg(long, default_value = "engine")]
    name: String,
    /// Data-parallel ranks of each engine. Each takes the next ports for events and replays.
    #[arg(long, default_value_t = 1)]
    ranks: u16,
    /// So many of the last ranks are heard only at a process with `--worker-of`.
    #[arg(long, default_value_t = 0)]
    worker_ranks: u16,
    /// Serves no requests, and has the sockets for the `--worker-ranks` of the engine on this host.
    #[arg(long, value_name = "HOST", requires = "worker_ranks")]
    worker_of: Option<String>,
    /// Serves the routes that pause an engine and put it to sleep; needs `--like v0.32`.
    #[arg(long)]
    development: bool,
    /// `/metrics` has no series, as with vLLM's flag.
    #[arg(long)]
    disable_log_stats: bool,
    /// Messages have an empty topic.
    #[arg(long)]
    no_topic: bool,
    /// The model's name; given several times: its other names.
    #[arg(long, default_value = "Qwen3-32B")]
    model: Vec<String>,
    /// An adapter, as `name=path`.
    #[arg(long)]
    lora: Vec<String>,
    /// The model's `tokenizer.json`, for the token ids that a scorer counts. Without
    /// it, every four bytes of text are a token. Chats get the template in its folder, or else ChatML.
    #[arg(long)]
    tokenizer: Option<PathBuf>,
    /// Which vLLM they are like: hashes, events, order of eviction.
    #[arg(long, value_enum, default_value = "v0.10")]
    like: VllmVersion,
    /// Tokens per block.
    #[arg(long, default_value_t = 64)]
    block_size: usize,
    /// Tokens that each cache has room for.
    #[arg(long, default_value_t = 307_328)]
    kv_tokens: usize,
    /// Tokens that each CPU tier has room for; needs `--like v0.32`.
    #[arg(long, default_value_t = 0)]
    cpu_tokens: usize,
    /// Where engines serve their CPU tiers to each other; vLLM's port is 5710. Further ranks and
    /// engines on one host take the next ports.
    #[arg(long)]
    p2p_port: Option<u16>,
    /// A folder into which engines write their blocks, and from which all of them read.
    #[arg(long)]
    fs_folder: Option<PathBuf>,
    /// Prefill and decode apart, as vLLM or as SGLang do it. The engines still call themselves vLLM,
    /// so SGLang's form needs `epp.engine_kind: sglang`.
    #[arg(long, value_parser = ["nixl", "sglang-prefill", "sglang-decode"])]
    apart: Option<String>,
    /// How long `nixl` holds a prompt's blocks for the decode engine.
    #[arg(long, default_value_t = 30)]
    lease_seconds: u64,
    /// That of the first `sglang-prefill`; the next ones take the next ports.
    #[arg(long, default_value_t = 8998)]
    bootstrap_port: u16,
    /// The longest prompt and reply together; by default what the cache has room
    /// for, at most 262144.
    #[arg(long)]
    max_model_len: Option<usize>,
    /// Requests that run at the same time.
    #[arg(long, default_value_t = 256)]
    max_num_seqs: usize,
    /// Tokens that one step computes.
    #[arg(long, default_value_t = 8_192)]
    max_num_batched_tokens: usize,
    /// PYTHONHASHSEED of the engines; default: none with v0.32, and 42 with v0.10.
    #[arg(long)]
    seed: Option<String>,
    /// With v0.32, hash with `sha256_cbor` instead of vLLM's default.
    #[arg(long)]
    hash_cbor: bool,
    /// Start with a full cache of chats behind this system prompt, and with a replay that has lost its
    /// beginning. May be repeated.
    #[arg(long, value_name = "SYSTEM_PROMPT")]
    warm: Vec<String>,
    /// The share of event messages that are lost for good.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=100))]
    lost_percent: u8,
    /// How much faster than the calibration time passes; 0: nothing is waited for.
    #[arg(long, default_value_t = 1.0)]
    speed: f64,
    /// `connect=tcp://host:port`, a subscriber that binds; or `bind=ip:port`, where
    /// the next engines take the next ports. Without it, no events.
    #[arg(long)]
    events: Option<String>,
    /// Where the first engine answers replays, as `ip:port`; the next ones take the
    /// next ports.
    #[arg(long)]
    replay: Option<SocketAddr>,
    /// Messages kept for replays.
    #[arg(long, default_value_t = 10_000)]
    replay_steps: usize,
    /// Tokens of a reply whose request does not limit it.
    #[arg(long, default_value_t = 128)]
    reply_tokens: usize,
    /// Replies end by themselves after so many tokens, unless `ignore_eos`.
    #[arg(long)]
    natural_tokens: Option<usize>,
}

impl Args {
    /// One configuration per engine.
    fn engines(self) -> Result<Vec<SimConfig>> {
        ensure!(
            self.speed.is_finite() && self.speed >= 0.0,
            "--speed must be 0 or more"
        );
        let tokenizer = Arc::new(match &self.tokenizer {
            Some(path) => Tokenizer::from_file(path)?,
            None => Tokenizer::plain(),
        });
        let loras = self.loras()?;
        let listeners = self.listeners()?;
        let engine = |(number, listen): (usize, SocketAddr)| {
            let step = u16::try_from(number * usize::from(self.ranks))?;
            Ok(SimConfig {
                name: format!("{}-{number}", self.name),
                listen,
                models: self.model.clone(),
                loras: loras.clone(),
                engine: self.engine(),
                tiers: self.tiers(listen, &listeners[..number])?,
                disaggregation: self.disaggregation(listen, u16::try_from(number)?)?,
                ranks: self.ranks,
                worker_ranks: self.worker_ranks,
                development: self.development,
                logs_stats: !self.disable_log_stats,
                has_topic: !self.no_topic,
                tokenizer: Arc::clone(&tokenizer),
                speed: self.speed,
                events: self.events(step)?,
                replay: self
                    .replay
                    .map(|first| port_above(first, step))
                    .transpose()?,
                replay_steps: self.replay_steps,
                warm_system_prompts: self.warm.clone(),
                reply_tokens: self.reply_tokens,
                natural_tokens: self.natural_tokens,
                ..SimConfig::default()
            })
        };
        listeners.iter().copied().enumerate().map(engine).collect()
    }

    fn engine(&self) -> EngineConfig {
        let room = self.kv_tokens.saturating_sub(self.block_size);
        let longest = room / self.block_size.max(1) * self.block_size;
        EngineConfig {
            block_size: self.block_size,
            kv_tokens: self.kv_tokens,
            cpu_tokens: self.cpu_tokens,
            max_model_len: self.max_model_len.unwrap_or_else(|| longest.min(262_144)),
            max_num_seqs: self.max_num_seqs,
            max_num_batched_tokens: self.max_num_batched_tokens,
            generation: self.like,
            hash_seed: self.seed.clone(),
            hashes_cbor: self.hash_cbor,
            ..EngineConfig::default()
        }
    }

    fn tiers(&self, listen: SocketAddr, earlier: &[SocketAddr]) -> Result<SecondaryTiersConfig> {
        let on_host = earlier.iter().filter(|other| other.ip() == listen.ip());
        let step = u16::try_from(on_host.count() * usize::from(self.ranks))?;
        let p2p = self
            .p2p_port
            .map(|first| port_above((listen.ip(), first).into(), step));
        Ok(SecondaryTiersConfig {
            p2p_port: p2p.transpose()?.map(|address| address.port()),
            folder: self.fs_folder.clone(),
            ..SecondaryTiersConfig::default()
        })
    }

    fn disaggregation(
        &self,
        listen: SocketAddr,
        number: u16,
    ) -> Result<Option<DisaggregationMode>> {
        let bootstrap_port = port_above((listen.ip(), self.bootstrap_port).into(), number)?.port();
        let lease = Duration::from_secs(self.lease_seconds);
        Ok(self.apart.as_deref().map(|form| match form {
            "nixl" => DisaggregationMode::Nixl { lease },
            "sglang-prefill" => DisaggregationMode::SglangPrefill { bootstrap_port },
            _ => DisaggregationMode::SglangDecode,
        }))
    }

    fn listeners(&self) -> Result<Vec<SocketAddr>> {
        match self.listen.as_slice() {
            [first] => (0..self.engines)
                .map(|step| port_above(*first, step))
                .collect(),
            several => Ok(several.to_vec()),
        }
    }

    fn events(&self, step: u16) -> Result<Option<EventsEndpoint>> {
        let Some(events) = &self.events else {
            return Ok(None);
        };
        Ok(Some(match events.split_once('=') {
            Some(("connect", subscriber)) => EventsEndpoint::Connect(subscriber.to_owned()),
            Some(("bind", first)) => {
                let first = first
                    .parse()
                    .with_context(|| format!("--events bind={first}"))?;
                EventsEndpoint::Bind(port_above(first, step)?)
            }
            _ => bail!("--events {events}: give connect=tcp://host:port or bind=ip:port"),
        }))
    }

    fn loras(&self) -> Result<Vec<Lora>> {
        let lora = |(number, text): (usize, &String)| {
            let (name, path) = text
                .split_once('=')
                .with_context(|| format!("--lora {text}: give name=path"))?;
            Ok(Lora {
                id: u32::try_from(number)? + 1,
                name: name.to_owned(),
                path: path.to_owned(),
            })
        };
        self.lora.iter().enumerate().map(lora).collect()
    }
}
