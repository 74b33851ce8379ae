//! Closed-loop load. Every answer is recorded, to be measured or checked.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use http::Request;
use tokio::task::JoinSet;

use crate::gateway::{Body, Client, CompleteResponse, lock};

/// Answers beyond this many are not recorded until the others are taken.
const OBSERVED_MAX: usize = 1 << 20;

/// The outcome of one request.
#[derive(Debug, Clone)]
pub struct ObservedResponse {
    /// When it was sent.
    pub began: Instant,
    /// Until its answer's last byte.
    pub took: Duration,
    /// 0 if the answer was missing or broken.
    pub status: u16,
    /// The header `x-engine`; empty if no engine answered.
    pub engine: String,
    /// The subset that was hinted at; `None`: the whole pool.
    pub hint: Option<String>,
    pub error: Option<String>,
}

/// Makes request number `n` and its subset hint. All connections share one counter.
pub type MakeRequest = Arc<dyn Fn(usize) -> (Request<Body>, Option<String>) + Send + Sync>;

/// Connections that send one request after the other; they end when this is dropped.
#[derive(Debug)]
pub struct SteadyLoad {
    observed: Arc<Mutex<Vec<ObservedResponse>>>,
    stop: Arc<AtomicBool>,
    loops: JoinSet<()>,
}

impl SteadyLoad {
    /// Sends requests without a pause for `time`, then waits for the last answers.
    pub async fn run(
        address: SocketAddr,
        connections: usize,
        time: Duration,
        make: &MakeRequest,
    ) -> Vec<ObservedResponse> {
        let steady = Self::start(address, connections, Duration::ZERO, make);
        tokio::time::sleep(time).await;
        steady.end().await
    }

    /// Each connection sends at least one request, and waits for `pause` between its requests.
    pub fn start(
        address: SocketAddr,
        connections: usize,
        pause: Duration,
        make: &MakeRequest,
    ) -> Self {
        let observed = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let number = Arc::new(AtomicUsize::new(0));
        let mut loops = JoinSet::new();
        for _ in 0..connections {
            let (observed, stop) = (Arc::clone(&observed), Arc::clone(&stop));
            let (number, make) = (Arc::clone(&number), Arc::clone(make));
            loops.spawn(async move {
                let mut client = None;
                loop {
                    let (request, hint) = make(number.fetch_add(1, Ordering::Relaxed));
                    let seen = observe(address, &mut client, request, hint).await;
                    keep(&observed, seen);
                    // No sleep is shorter than a millisecond.
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                }
            });
        }
        Self {
            observed,
            stop,
            loops,
        }
    }

    /// The answers since the last call.
    pub fn take(&self) -> Vec<ObservedResponse> {
        std::mem::take(&mut *lock(&self.observed))
    }

    /// Stops, waits for the requests in flight, and returns the remaining answers.
    pub async fn end(mut self) -> Vec<ObservedResponse> {
        self.stop.store(true, Ordering::Relaxed);
        while self.loops.join_next().await.is_some() {}
        self.take()
    }
}

fn keep(observed: &Mutex<Vec<ObservedResponse>>, seen: ObservedResponse) {
    let mut observed = lock(observed);
    if observed.len() < OBSERVED_MAX {
        observed.push(seen);
    }
}

async fn observe(
    address: SocketAddr,
    client: &mut Option<Client>,
    request: Request<Body>,
    hint: Option<String>,
) -> ObservedResponse {
    let began = Instant::now();
    let answer = connect_and_ask(address, client, request).await;
    let mut seen = ObservedResponse {
        began,
        took: began.elapsed(),
        status: 0,
        engine: String::new(),
        hint,
        error: None,
    };
    match answer {
        Ok(answer) => {
            seen.status = answer.status.as_u16();
            answer.header("x-engine").clone_into(&mut seen.engine);
            // Envoy ends a connection after some of its own answers.
            if answer.header("connection") == "close" {
                *client = None;
            }
        }
        Err(error) => {
            seen.error = Some(format!("{error:#}"));
            *client = None;
        }
    }
    seen
}

async fn connect_and_ask(
    address: SocketAddr,
    client: &mut Option<Client>,
    request: Request<Body>,
) -> Result<CompleteResponse> {
    let client = match client {
        Some(client) => client,
        None => client.insert(Client::connect(address).await?),
    };
    client.ask(request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::{EchoEngine, post_bytes};

    #[tokio::test]
    async fn steady_load_collects_an_answer_for_every_served_request() {
        let engine = EchoEngine::forgetful("e", "127.0.0.1:0".parse().unwrap());
        let engine = engine.await.unwrap();
        let make: MakeRequest = Arc::new(|number: usize| {
            let request = post_bytes("engine", "/v1/completions", number.to_string());
            (request, None)
        });
        let time = Duration::from_millis(300);
        let answers = SteadyLoad::run(engine.address(), 3, time, &make).await;
        assert!(answers.len() >= 3);
        assert!(answers.iter().all(|answer| answer.status == 200));
        assert_eq!(engine.served(), answers.len() as u64);
    }
}
