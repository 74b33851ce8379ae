//! One request at a stand-in: refusals, KV transfers, and the answer.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use loadtest_scripted_engine::wire::{self, STREAM_END, STREAM_HEAD};
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::{sleep, timeout};

use crate::client::{Api, ClientRequest};
use crate::engine::StandIn;
use crate::faults::{FaultKind, Part};
use crate::fleet::{Role, Setup};
use crate::recordings::{self, PROMPT_TOKENS};
use crate::scorer::HELD_TOKENS;
use crate::trace::Visit;
use crate::world::World;

/// SGLang's decode engine gives up on a bootstrap port after this time.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(15);
/// SGLang notices a closed connection within this time, and keeps the `rid` until then.
const ABORT_DELAY: Duration = Duration::from_secs(4);
/// vLLM computes the prompt itself if a P2P source does not deliver within this time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const STEP_TIME: Duration = Duration::from_millis(10);

const PARAMS: &str = "kv_transfer_params";

/// The number of cached tokens, or the status of the scheduler's error.
type Scheduled = Result<u32, u16>;

pub(crate) struct Inference<'a> {
    engine: &'a StandIn,
    world: &'a World,
    request: ClientRequest,
    body: Value,
    visit: Visit,
    /// The position of the visit in the trace.
    position: usize,
}

impl<'a> Inference<'a> {
    /// Adds the visit to the request's trace.
    pub(crate) fn arrived(engine: &'a StandIn, number: usize, message: &str) -> Self {
        let world = &*engine.world;
        let body: Value = wire::body_of(message).parse().unwrap();
        let params = &body[PARAMS];
        let hosts = [
            &body["bootstrap_host"],
            &params["remote_host"],
            &params["remote_kv_source"]["remote_host"],
        ];
        let host = hosts
            .into_iter()
            .find_map(|host| host.as_str()?.parse().ok());
        let kv_source = world
            .scenario
            .fleet
            .engines
            .iter()
            .position(|other| Some(other.address().ip()) == host);
        let transfers = [&body["bootstrap_room"], &params["remote_block_ids"][0][0]];
        let rid_free_at = engine.taken_rids.lock().get(&number).copied();

        let mut trace = world.trace(number);
        let visit = Visit {
            engine: engine.spec,
            arrived_at: world.now(),
            crossing: trace
                .crossings
                .iter()
                .rposition(|crossing| crossing.cluster == engine.spec.cluster),
            kv_source: kv_source.filter(|kv_source| *kv_source != engine.spec.id),
            transfer: transfers.into_iter().find_map(Value::as_u64),
            is_duplicate: has_clients_rid(&body, &trace.request) && rid_free_at > Some(world.now()),
        };
        let position = trace.visits.len();
        trace.visits.push(visit);

        Self {
            engine,
            world,
            request: trace.request,
            body,
            visit,
            position,
        }
    }

    /// `None` if the connection ends.
    pub(crate) async fn serve(&self, stream: &mut DuplexStream) -> Option<()> {
        match self.visit.kv_source {
            Some(kv_source) => self.log(&format!(
                "is asked, and is to read from Engine({kv_source})"
            )),
            None => self.log("is asked"),
        }
        self.keep_rid_until(Duration::MAX);

        let (mut reader, mut writer) = tokio::io::split(stream);
        let is_silent = || self.world.is_silent(self.engine.part());
        tokio::select! {
            biased;
            _ = wire::read(&mut reader) => {
                self.log("is left by its gateway");
                self.keep_rid_until(self.world.now() + ABORT_DELAY);
                None
            }
            answered = self.world.suspended_while(is_silent, Box::pin(self.answer(&mut writer))) => {
                self.keep_rid_until(Duration::ZERO);
                answered
            }
        }
    }

    async fn answer(&self, writer: &mut (impl AsyncWriteExt + Unpin)) -> Option<()> {
        let setup = self.engine.spec.setup;
        if self.engine.has(FaultKind::CutsConnections) {
            self.log("cuts the connection");
            return None;
        }

        let result = match self.refusal() {
            Some(status) => {
                let cause = if self.visit.is_duplicate {
                    ": duplicate rid"
                } else if status == 400 {
                    ": no bootstrap room"
                } else {
                    ""
                };
                self.log(&format!("refuses with {status}{cause}"));
                Err(status)
            }
            None if self.body["stream"] == true => return self.stream(writer).await,
            None => self.schedule().await,
        };
        let response = match result {
            Ok(cached_tokens) => wire::response(200, &self.served_body(cached_tokens).to_string()),
            Err(status) => wire::response(status, &recordings::error_body(setup, status)),
        };
        writer.write_all(response.as_bytes()).await.ok()
    }

    async fn stream(&self, writer: &mut (impl AsyncWriteExt + Unpin)) -> Option<()> {
        let setup = self.engine.spec.setup;
        let api = self.request.api;
        let (opening, failure) = recordings::failed_stream(setup, api);

        // SGLang sends the head of a chat only with its first event.
        let (at_once, late_head) = match api {
            Api::Chat if setup.is_sglang() => (String::new(), STREAM_HEAD),
            Api::Chat => (STREAM_HEAD.to_owned(), ""),
            Api::Responses => (STREAM_HEAD.to_owned() + &wire::chunk(opening), ""),
        };
        writer.write_all(at_once.as_bytes()).await.ok()?;

        let events = match self.schedule().await {
            Ok(cached_tokens) => recordings::served_events(api, &self.served_body(cached_tokens)),
            Err(_) if failure.is_empty() => return None,
            Err(status) => failure.replace("500}", &format!("{status}}}")),
        };
        let chunks = String::from_iter(events.split_inclusive("\n\n").map(wire::chunk));
        let rest = format!("{late_head}{chunks}{STREAM_END}");
        writer.write_all(rest.as_bytes()).await.ok()
    }

    /// The status with which the HTTP server refuses, before the scheduler sees the request.
    fn refusal(&self) -> Option<u16> {
        let spec = self.engine.spec;
        let lacks_room = spec.setup == Setup::SglangDisaggregated && self.visit.transfer.is_none();

        if self.visit.is_duplicate || lacks_room {
            Some(400)
        } else if self.body["model"] != spec.model {
            Some(404)
        } else if self.engine.has(FaultKind::Answers500) {
            Some(500)
        } else if self.engine.has(FaultKind::Answers429) {
            Some(429)
        } else if self.engine.has(FaultKind::Full) && !spec.setup.is_sglang() {
            Some(503)
        } else {
            None
        }
    }

    async fn schedule(&self) -> Scheduled {
        let is_stuck = || self.engine.has(FaultKind::SchedulerStuck);
        let result = self.world.suspended_while(is_stuck, self.generate()).await;
        match result {
            Ok(_) => self.log("serves"),
            Err(status) => self.log(&format!("fails with {status} instead of a token")),
        }
        result
    }

    async fn generate(&self) -> Scheduled {
        let engine = self.engine;
        sleep(STEP_TIME).await;

        let is_failed_response =
            self.request.api == Api::Responses && engine.has(FaultKind::ResponseFailed);
        if is_failed_response || engine.has(FaultKind::ErrorEvent) {
            return Err(500);
        }
        if engine.has(FaultKind::Full) && engine.spec.setup.is_sglang() {
            return Err(503);
        }

        let cached_tokens = match (self.visit.kv_source, self.visit.transfer) {
            (None, None) => 0,
            (None, Some(room)) => return self.prefill_in_room(room).await,
            (Some(prefill), Some(room)) if engine.spec.setup.is_sglang() => {
                self.receive_in_room(prefill, room).await?
            }
            (Some(prefill), Some(_)) => self.read_transfer(prefill).await?,
            (Some(source), None) => self.fetch(source).await,
        };
        self.compute(cached_tokens).await;
        Ok(cached_tokens)
    }

    async fn compute(&self, cached_tokens: u32) {
        let _running = self.engine.running.count();
        let missing_tokens = PROMPT_TOKENS - cached_tokens;
        sleep(STEP_TIME + self.request.compute_time * missing_tokens / PROMPT_TOKENS).await;
        self.engine.tokens.fetch_add(1, Relaxed);
    }

    async fn prefill_in_room(&self, room: u64) -> Scheduled {
        self.wait_in_room(room, Role::Decode).await;
        self.compute(0).await;
        self.signal_in_room(room);
        Ok(0)
    }

    async fn receive_in_room(&self, prefill: usize, room: u64) -> Scheduled {
        let is_reachable =
            || !self.is_refused_by(prefill) && !self.world.is_silent(Part::Engine(prefill));
        if timeout(BOOTSTRAP_TIMEOUT, self.world.until(is_reachable))
            .await
            .is_err()
        {
            return Err(500);
        }

        self.signal_in_room(room);
        self.wait_in_room(room, Role::Prefill).await;
        Ok(PROMPT_TOKENS)
    }

    fn signal_in_room(&self, room: u64) {
        self.world
            .rooms
            .send_if_modified(|rooms| rooms.insert((room, self.engine.spec.role)));
    }

    /// No metric shows this wait. SGLang's own limit of 300 s is beyond the client's patience.
    async fn wait_in_room(&self, room: u64, partner: Role) {
        let mut rooms = self.world.rooms.subscribe();
        rooms
            .wait_for(|rooms| rooms.contains(&(room, partner)))
            .await
            .unwrap();
    }

    async fn read_transfer(&self, prefill: usize) -> Scheduled {
        let _waiting = self.engine.waiting.count();
        self.world
            .until(|| !self.world.is_silent(Part::Engine(prefill)))
            .await;

        if self.is_refused_by(prefill) {
            Err(500)
        } else {
            Ok(PROMPT_TOKENS)
        }
    }

    async fn fetch(&self, source: usize) -> u32 {
        let _waiting = self.engine.waiting.count();
        let part = Part::Engine(source);
        let answers =
            || !self.world.is_silent(part) && !self.world.has(part, FaultKind::SchedulerStuck);
        let answered = timeout(FETCH_TIMEOUT, self.world.until(answers)).await;

        if answered.is_err() || self.is_refused_by(source) {
            0
        } else {
            HELD_TOKENS
        }
    }

    fn is_refused_by(&self, kv_source: usize) -> bool {
        let reader = self.engine.spec;
        let refusing = [
            FaultKind::Dead,
            FaultKind::BootstrapUnreachable,
            FaultKind::FetchBringsNothing,
        ];

        !reader.reads_from(&self.world.scenario.fleet.engines[kv_source])
            || self.world.has(
                Part::Pair(kv_source, reader.id),
                FaultKind::RefusedHandshake,
            )
            || refusing
                .into_iter()
                .any(|kind| self.world.has(Part::Engine(kv_source), kind))
    }

    fn served_body(&self, cached_tokens: u32) -> Value {
        let mut body = recordings::served_body(self.request.api, cached_tokens);
        if self.body[PARAMS]["do_remote_decode"] == true
            && !self.engine.has(FaultKind::HandsNothingOver)
        {
            body[PARAMS] = json!({
                "do_remote_prefill": true,
                "remote_host": self.engine.spec.address().ip(),
                "remote_block_ids": [[self.position]],
            });
        }
        body
    }

    fn keep_rid_until(&self, time: Duration) {
        let owns_rid = has_clients_rid(&self.body, &self.request) && !self.visit.is_duplicate;
        if owns_rid && self.engine.spec.setup.is_sglang() {
            self.engine
                .taken_rids
                .lock()
                .insert(self.request.number, time);
        }
    }

    fn log(&self, text: &str) {
        self.world.log(
            self.request.number,
            format!("{:?} {text}", self.engine.part()),
        );
    }
}

fn has_clients_rid(body: &Value, request: &ClientRequest) -> bool {
    body["rid"] == request.rid()
}
