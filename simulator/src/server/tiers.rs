//! The tiers behind vLLM 0.32's CPU tier: `p2p`, the CPU tier of the engine that a request names,
//! and `fs`, a folder that engines share. Only hashes travel, and the files are empty.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::driver::Command;
use super::shared::SharedEngineState;
use super::{SimConfig, port_above};
use crate::engine::{ChainedBlockHash, SecondaryTier, VllmVersion};

/// 256 KiB of KV cache at 100 Gbit/s.
const TRANSFER_PER_TOKEN: Duration = Duration::from_micros(21);

/// How long vLLM waits for a source that does not answer, in real time at any speed.
const SILENCE: Duration = Duration::from_secs(30);

/// The longest question of a peer, in bytes.
const QUESTION_BYTES: u64 = 16 << 20;

/// Both tiers need [`cpu_tokens`](crate::engine::EngineConfig::cpu_tokens).
#[derive(Debug, Clone)]
pub struct SecondaryTiersConfig {
    /// Where the `p2p` tier listens, on the engine's host. Each rank adds its number. 0 takes any.
    pub p2p_port: Option<u16>,
    /// The `fs` tier.
    pub folder: Option<PathBuf>,
    /// Shortens the 30 s that a request waits if its source is dead or the engine itself.
    pub peer_timeout: Duration,
}

impl Default for SecondaryTiersConfig {
    fn default() -> Self {
        Self {
            p2p_port: None,
            folder: None,
            peer_timeout: SILENCE,
        }
    }
}

/// The `p2p` tier of one rank.
pub(crate) struct P2p {
    pub(crate) address: SocketAddr,
    /// The sources whose last lookup was answered.
    sessions: Mutex<HashSet<String>>,
    pub(crate) timeouts: AtomicU64,
}

/// Creates the folder, and binds the port of a rank's `p2p` tier.
pub(crate) async fn open(config: &SimConfig, rank: u16) -> Result<Option<(P2p, TcpListener)>> {
    let (tiers, engine) = (&config.tiers, &config.engine);
    ensure!(
        engine.cpu_tokens == 0 || engine.generation == VllmVersion::V0_32,
        "vLLM 0.10 has no CPU tier; give --like v0.32"
    );
    ensure!(
        engine.cpu_tokens > 0 || (tiers.p2p_port.is_none() && tiers.folder.is_none()),
        "the p2p and fs tiers lie behind a CPU tier; give --cpu-tokens"
    );
    if let Some(folder) = &tiers.folder {
        std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    }
    let Some(port) = tiers.p2p_port else {
        return Ok(None);
    };
    let address = port_above(SocketAddr::new(config.listen.ip(), port), rank)?;
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("listen on {address}"))?;
    let p2p = P2p {
        address: listener.local_addr()?,
        sessions: Mutex::default(),
        timeouts: AtomicU64::new(0),
    };
    Ok(Some((p2p, listener)))
}

/// The `host:port` in a body's `kv_transfer_params`. vLLM ignores a source that lacks a field.
pub(crate) fn named_source(params: Option<&Value>) -> Option<String> {
    let source = &params?["remote_kv_source"];
    let text = |field: &str| source[field].as_str().filter(|text| !text.is_empty());
    text("kv_request_id")?;
    let port = source["remote_port"].as_u64().map(|port| port.to_string());
    let port = port.as_deref().or_else(|| text("remote_port"))?;
    Some(format!("{}:{port}", text("remote_host")?))
}

/// The blocks that the tiers supply, up to the first that none of them has.
pub(crate) async fn fetch(
    shared: &SharedEngineState,
    rank: usize,
    source: Option<&str>,
    missing: Vec<ChainedBlockHash>,
) -> Vec<(ChainedBlockHash, SecondaryTier)> {
    let tiers = &shared.config.tiers;
    let has_file = |link: &ChainedBlockHash| {
        tiers
            .folder
            .as_deref()
            .is_some_and(|it| file(it, link).exists())
    };
    let mut at_source = Vec::new();
    if let (Some(p2p), Some(source)) = (&shared.ranks[rank].p2p, source)
        && !missing.iter().all(has_file)
    {
        let answer = timeout(SILENCE, p2p.ask(source, &missing, tiers.peer_timeout)).await;
        match answer.ok().flatten() {
            Some(answer) => at_source = answer,
            None => _ = p2p.timeouts.fetch_add(1, Ordering::Relaxed),
        }
    }
    // The folder answers sooner than a source.
    let tier = |(at, link): (usize, ChainedBlockHash)| match has_file(&link) {
        true => Some((link, SecondaryTier::Fs)),
        false => (at_source.get(at) == Some(&1)).then_some((link, SecondaryTier::P2p)),
    };
    missing.into_iter().enumerate().map_while(tier).collect()
}

/// Writes blocks to the `fs` tier. Nothing is ever removed from it.
pub(crate) fn write(folder: &Path, links: &[ChainedBlockHash]) -> io::Result<()> {
    links
        .iter()
        .try_for_each(|link| std::fs::write(file(folder, link), []))
}

fn file(folder: &Path, link: &ChainedBlockHash) -> PathBuf {
    folder.join(format!("{:016x}.bin", link.published()))
}

impl P2p {
    /// 1 for each block that the source holds. vLLM notices the end of a session at once, but waits in
    /// vain for a new session with a dead engine or with itself. That gives `None`.
    async fn ask(
        &self,
        source: &str,
        links: &[ChainedBlockHash],
        patience: Duration,
    ) -> Option<Vec<u8>> {
        let sessions = || self.sessions.lock().expect("nothing panics with it");
        let stream = TcpStream::connect(source).await.ok();
        let stream = stream.filter(|it| it.peer_addr().ok() != Some(self.address));
        let answer = match stream {
            Some(stream) => exchange(stream, links).await.unwrap_or_default(),
            None => Vec::new(),
        };
        if !answer.is_empty() {
            sessions().insert(source.to_owned());
            return Some(answer);
        }
        let had_session = sessions().remove(source);
        if !had_session {
            sleep(patience).await;
        }
        had_session.then_some(answer)
    }
}

async fn exchange(mut stream: TcpStream, links: &[ChainedBlockHash]) -> Result<Vec<u8>> {
    stream.write_all(&rmp_serde::to_vec(links)?).await?;
    stream.shutdown().await?;
    let mut answer = vec![0; links.len()];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// Serves a rank's CPU tier until it is dropped. Serving publishes nothing.
pub(crate) async fn serve(listener: TcpListener, shared: Arc<SharedEngineState>, rank: usize) {
    let mut peers = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted {
                    peers.spawn(answer(stream, Arc::clone(&shared), rank));
                }
            }
            Some(_) = peers.join_next() => {}
        }
    }
}

/// The core answers between two steps, and also while the engine is paused.
async fn answer(mut stream: TcpStream, shared: Arc<SharedEngineState>, rank: usize) -> Result<()> {
    let mut question = Vec::new();
    (&mut stream)
        .take(QUESTION_BYTES)
        .read_to_end(&mut question)
        .await?;
    shared.core_responds().await;
    ensure!(!shared.is_core_dead(), "the core has died");
    let (done, held) = oneshot::channel();
    let command = Command::Holds(rmp_serde::from_slice(&question)?, done);
    let is_sent = shared.ranks[rank].commands.send(command).await.is_ok();
    ensure!(is_sent, "the engine has stopped");
    let held: Vec<u8> = held.await?.into_iter().map(u8::from).collect();
    let config = &shared.config;
    if config.speed > 0.0 {
        let tokens = held.iter().take_while(|it| **it == 1).count() * config.engine.block_size;
        sleep(TRANSFER_PER_TOKEN.mul_f64(tokens as f64 / config.speed)).await;
    }
    Ok(stream.write_all(&held).await?)
}
