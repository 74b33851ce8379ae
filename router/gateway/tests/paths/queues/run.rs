//! Plays one scenario in virtual time, with engines that have a batch and a queue.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use loadtest_scripted_engine::wire;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{self, RESIDENT_KEY};
use super::scenario::{
    CACHES_GROW_AT, EngineSpec, KV_SHARE, PickerId, Scenario, TRAFFIC_BEGINS_AT,
};
use super::trace::Trace;
use crate::client::{Api, ClientRequest};
use crate::cluster::Port;
use crate::fleet::link_address;
use crate::recordings::{PROMPT_TOKENS, served_body};

const RESIDENT_TURNS: usize = 4;

struct World {
    began: Instant,
    pickers: BTreeMap<PickerId, Port>,
    /// Each with the places in its batch.
    engines: BTreeMap<SocketAddr, (EngineSpec, Semaphore)>,
    traces: Mutex<Vec<Trace>>,
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
pub(super) async fn run(scenario: &Scenario) -> Vec<Trace> {
    let folder = tempfile::tempdir().unwrap();
    let start_cluster = |cluster| cluster::start(scenario, cluster, folder.path());
    let start_engine = |spec: &EngineSpec| (spec.address, (*spec, Semaphore::new(spec.batch)));
    let world = Arc::new(World {
        began: Instant::now(),
        pickers: (0..scenario.clusters).flat_map(start_cluster).collect(),
        engines: scenario.engines.iter().map(start_engine).collect(),
        traces: Mutex::new(scenario.requests.iter().copied().map(Trace::new).collect()),
    });

    let network = Arc::clone(&world);
    common_engine::connect_in_memory(move |address| {
        let (near, far) = wire::pipe();
        tokio::spawn(Arc::clone(&network).serve(address, far));
        Box::pin(async { Ok(near) })
    });

    if scenario.flow_control.by_cache {
        sleep(TRAFFIC_BEGINS_AT / 4).await;
        world.fill_caches().await;
    }

    let clients = (0..scenario.requests.len()).map(|number| Arc::clone(&world).send(number));
    JoinSet::from_iter(clients).join_all().await;
    world.traces.lock().clone()
}

impl World {
    async fn fill_caches(&self) {
        for (address, (engine, _)) in &self.engines {
            let picker = PickerId {
                cluster: engine.cluster,
                index: 0,
            };
            for _ in 0..RESIDENT_TURNS {
                let status = self
                    .chat(picker, RESIDENT_KEY, engine.model, &address.to_string())
                    .await;
                assert_eq!(status, Some(200));
                sleep(Duration::from_millis(30)).await;
            }
        }
    }

    async fn send(self: Arc<Self>, number: usize) {
        let request = self.traces.lock()[number].request;
        sleep_until(self.began + request.sent_at).await;

        let key = format!("sk-{}", request.tenant.id);
        let status = self
            .chat(request.picker, &key, request.model, &format!("#{number}#"))
            .await;

        let trace = &mut self.traces.lock()[number];
        trace.status = status;
        trace.ended_at = self.began.elapsed();
    }

    async fn chat(&self, picker: PickerId, key: &str, model: &str, topic: &str) -> Option<u16> {
        let content = format!("{topic:20}").repeat(PROMPT_TOKENS as usize / 5);
        let body = json!({"model": model, "messages": [{"role": "user", "content": content}]});
        let body = body.to_string();
        let message = format!(
            "POST /v1/chat/completions HTTP/1.1\r\nhost: home\r\nauthorization: Bearer {key}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );

        let mut stream = self.pickers[&picker].connect();
        stream.write_all(message.as_bytes()).await.unwrap();
        wire::status_of(&wire::read(&mut stream).await?)
    }

    async fn serve(self: Arc<Self>, address: SocketAddr, mut stream: DuplexStream) -> Option<()> {
        let Some((engine, batch)) = self.engines.get(&address) else {
            return self.relay(address, stream).await;
        };

        loop {
            let message = wire::read(&mut stream).await?;
            if let Some(number) = ClientRequest::number_in(&message) {
                self.traces.lock()[number].reached = Some((self.began.elapsed(), *engine));
                let runs_for = self.traces.lock()[number].request.runs_for;

                let _running = batch.acquire().await;
                sleep(runs_for).await;
            }

            let answer = self.answer(engine, message.split(' ').nth(1)?);
            stream.write_all(answer.as_bytes()).await.ok()?;
        }
    }

    /// The link to a picker of a peer.
    async fn relay(&self, address: SocketAddr, mut home: DuplexStream) -> Option<()> {
        let mut pickers = self.pickers.iter();
        let (picker, port) =
            pickers.find(|(id, _)| link_address(id.cluster, id.index) == address)?;
        let mut peer = port.connect();

        loop {
            let (message, receiver) = tokio::select! {
                biased;
                message = wire::read(&mut home) => (message?, &mut peer),
                message = wire::read(&mut peer) => (message?, &mut home),
            };

            if let Some(number) = ClientRequest::number_in(&message) {
                self.traces.lock()[number]
                    .crossings
                    .push((self.began.elapsed(), *picker));
            }
            receiver.write_all(message.as_bytes()).await.ok()?;
        }
    }

    fn answer(&self, engine: &EngineSpec, path: &str) -> String {
        let body = match path {
            "/v1/chat/completions" => served_body(Api::Chat, 0).to_string(),
            "/v1/models" => json!({"data": [{"id": engine.model, "owned_by": "vllm"}]}).to_string(),
            "/version" => json!({"version": "0.32.0"}).to_string(),
            "/metrics" => self.metrics(engine),
            "/health" => String::new(),
            _ => return wire::response(404, ""),
        };
        wire::response(200, &body)
    }

    fn metrics(&self, engine: &EngineSpec) -> String {
        let now = self.began.elapsed();
        let is_here = |trace: &&Trace| trace.is_at(engine, now);
        let requests = self.traces.lock().iter().filter(is_here).count();
        let running = requests.min(engine.batch);

        let is_small = (TRAFFIC_BEGINS_AT / 2..CACHES_GROW_AT).contains(&now);
        let cache_tokens = PROMPT_TOKENS * if is_small { 2 } else { 1_000 };
        format!(
            "vllm:num_requests_running {running}\n\
             vllm:num_requests_waiting {}\n\
             vllm:kv_cache_usage_perc {}\n\
             vllm:generation_tokens_total {}\n\
             vllm:cache_config_info{{block_size=\"1\",num_gpu_blocks=\"{cache_tokens}\"}} 1\n",
            requests - running,
            (KV_SHARE * running as f64).min(1.0),
            now.as_millis(),
        )
    }
}
