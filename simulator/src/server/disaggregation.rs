//! Simulates disaggregated prefill, as in vLLM 0.32 with `NixlConnector` and in SGLang 1.0. The decode
//! engine fetches a hash of the prompt in place of its KV cache.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::answer::ErrorReply;
use super::body::Params;
use super::ongoing::OngoingRequest;
use super::shared::{SharedEngineState, SleepState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisaggregationMode {
    /// Either side of vLLM. Blocks that are read twice or after `lease` are another prompt's, and the
    /// decode engine keeps them until it restarts. The lease is in real time at any speed.
    Nixl {
        lease: Duration,
    },
    /// Its answer is never streamed, and ends when the decode engine has read the blocks.
    SglangPrefill {
        bootstrap_port: u16,
    },
    SglangDecode,
}

#[derive(Default)]
pub(crate) struct PendingKvTransfers {
    /// By the request's id or room.
    held: watch::Sender<HashMap<String, (TransferredBlocks, Instant)>>,
    /// The incarnations and prompts whose cached blocks are wrong.
    spoilt: Mutex<HashSet<(u64, u64)>>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct TransferredBlocks {
    prompt: u64,
    cached_tokens: usize,
    incarnation: u64,
}

/// What a request has of another engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReceivedKvCache {
    prompt: u64,
    /// The prefill engine's, if the prompt has come from one.
    pub(crate) cached_tokens: Option<usize>,
    pub(crate) is_wrong: bool,
}

/// Reads the blocks that the request names.
pub(crate) async fn receive(
    shared: &SharedEngineState,
    params: &mut Params,
    prompt: &[u32],
) -> Result<ReceivedKvCache, ErrorReply> {
    let Some(disaggregation) = shared.config.disaggregation else {
        return Ok(ReceivedKvCache::default());
    };
    let handed = params.kv_transfer_params.clone().unwrap_or_default();
    let (host, port, id) = match (disaggregation, params.bootstrap_room) {
        (DisaggregationMode::Nixl { .. }, _) => (
            handed["remote_host"].as_str(),
            handed["remote_port"].as_u64(),
            handed["remote_request_id"].as_str().map(str::to_owned),
        ),
        (_, None) => {
            let message = "Disaggregated request received without bootstrap room id.";
            return Err(ErrorReply::bad_request(message.to_owned()));
        }
        (DisaggregationMode::SglangPrefill { .. }, _) => {
            (params.max_completion_tokens, params.stream) = (Some(1), None);
            (None, None, None)
        }
        (DisaggregationMode::SglangDecode, Some(room)) => (
            params.bootstrap_host.as_deref(),
            params.bootstrap_port.or(Some(8998)),
            Some(room.to_string()),
        ),
    };
    let prompt = BuildHasherDefault::<DefaultHasher>::default().hash_one(prompt);
    let own = (shared.incarnation.borrow().number, prompt);
    let mut cached_tokens = None;
    if let (Some(host), Some(port), Some(id)) = (host, port, id) {
        // The scheduler reads them, and renews the lease only while it works.
        let mut activity = shared.activity.subscribe();
        drop(activity.wait_for(|now| *now == SleepState::Awake).await);
        shared.core_responds().await;
        let is_named = |it: &TransferredBlocks| {
            disaggregation == DisaggregationMode::SglangDecode
                || handed["remote_engine_id"] == it.incarnation
        };
        let blocks = read(host, port, &id).await.filter(is_named);
        let blocks = blocks.ok_or_else(|| ErrorReply::failed_transfer(params))?;
        cached_tokens = Some(blocks.cached_tokens);
        if blocks.prompt != prompt {
            shared.handovers.spoilt().insert(own);
        }
    }
    Ok(ReceivedKvCache {
        prompt,
        cached_tokens,
        is_wrong: shared.handovers.spoilt().contains(&own),
    })
}

async fn read(host: &str, port: u64, id: &str) -> Option<TransferredBlocks> {
    let mut stream = TcpStream::connect((host, port.try_into().ok()?))
        .await
        .ok()?;
    let request = format!("GET /blocks/{id} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()
}

/// Holds the blocks of a computed prompt for a decode engine. Returns vLLM's `kv_transfer_params`.
pub(crate) async fn hand_over(ongoing: &OngoingRequest) -> Option<Value> {
    let (shared, params) = (&ongoing.shared, &ongoing.params);
    let (id, lease) = match shared.config.disaggregation? {
        DisaggregationMode::Nixl { lease }
            if params.kv_transfer_params.as_ref()?["do_remote_decode"] == true =>
        {
            (ongoing.id.clone(), lease)
        }
        DisaggregationMode::SglangPrefill { .. } => {
            (params.bootstrap_room?.to_string(), Duration::from_secs(300))
        }
        _ => return None,
    };
    let blocks = TransferredBlocks {
        prompt: ongoing.received.prompt,
        cached_tokens: ongoing.cached_tokens(),
        incarnation: shared.incarnation.borrow().number,
    };
    let (held, now) = (&shared.handovers.held, Instant::now());
    held.send_modify(|held| {
        held.retain(|_, (_, until)| *until > now);
        held.insert(id.clone(), (blocks, now + lease));
    });
    if let Some(DisaggregationMode::SglangPrefill { .. }) = shared.config.disaggregation {
        drop(held.subscribe().wait_for(|it| !it.contains_key(&id)).await);
        return None;
    }
    Some(json!({
        "do_remote_prefill": true, "do_remote_decode": false, "remote_request_id": id,
        "remote_engine_id": blocks.incarnation, "remote_block_ids": [[1]],
        "remote_host": shared.config.listen.ip(), "remote_port": shared.config.listen.port(),
        "remote_prefill_cached_tokens": blocks.cached_tokens,
    }))
}

/// `GET /blocks/{id}`, which stands for the side channel.
pub(crate) async fn serve(
    State(shared): State<Arc<SharedEngineState>>,
    Path(id): Path<String>,
) -> Json<TransferredBlocks> {
    let held = &shared.handovers.held;
    if let Some(DisaggregationMode::SglangPrefill { .. }) = shared.config.disaggregation {
        drop(held.subscribe().wait_for(|it| it.contains_key(&id)).await);
    }
    let mut taken = None;
    held.send_modify(|held| taken = held.remove(&id));
    let taken = taken.filter(|(_, until)| *until > Instant::now());
    Json(TransferredBlocks {
        incarnation: shared.incarnation.borrow().number,
        ..taken.map(|(blocks, _)| blocks).unwrap_or_default()
    })
}

impl PendingKvTransfers {
    fn spoilt(&self) -> MutexGuard<'_, HashSet<(u64, u64)>> {
        self.spoilt.lock().expect("nothing panics with it")
    }
}
