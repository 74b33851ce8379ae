//! What a test tells its engine, and what it can ask about the engine's requests.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::DuplexStream;

use crate::request::path_in;
use crate::serve::{METRICS, Server};
use crate::{ReceivedRequest, wire};

/// A handle. The engine runs until it is killed, or its runtime ends.
#[derive(Clone)]
pub struct TestEngine {
    pub address: SocketAddr,
    /// The head and the body of each request that the script has got.
    pub asked: Arc<Mutex<Vec<(String, String)>>>,
    server: Arc<Server>,
}

/// How a route answers.
#[derive(Clone)]
pub enum Answer {
    /// Status 200 with this text.
    Text(String),
    Status(u16, String),
    /// These bytes, then the end of the connection.
    Raw(Vec<u8>),
    /// A head, then these bytes again and again.
    Endless(Vec<u8>),
    Silence,
}

/// The signals are those to vLLM 0.32. A port that was closed does not open again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ProcessState {
    #[default]
    Running,
    /// SIGSTOP: connections open, and nothing answers.
    Frozen,
    /// The port and unused connections are closed. Scripts go on.
    PortClosed,
    /// SIGTERM: the same, but scripts stand still with their connections open.
    Terminated,
    /// SIGKILL: the port and all connections are closed.
    Killed,
}

impl TestEngine {
    /// Lists one model, and answers the monitor's other queries with 404. Without a model's name,
    /// `script` gets these queries too.
    pub async fn start<F>(
        model: &str,
        script: impl Fn(ReceivedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (listener, address) = bind();
        let engine = Self::in_memory(address, model, script);
        tokio::spawn(Arc::clone(&engine.server).listen(listener));
        engine
    }

    /// As [`start`](Self::start), for a test without a runtime.
    pub fn on_thread<F>(
        model: &str,
        script: impl Fn(ReceivedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (listener, address) = bind();
        let engine = Self::in_memory(address, model, script);

        let listening = Arc::clone(&engine.server).listen(listener);
        std::thread::spawn(|| run_for_ever(listening));
        engine
    }

    /// As [`start`](Self::start), but only [`connect`](Self::connect) reaches the engine.
    pub fn in_memory<F>(
        address: SocketAddr,
        model: &str,
        script: impl Fn(ReceivedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let server = Server::new(address, Box::new(move |asked| Box::pin(script(asked))));
        let engine = Self {
            address,
            asked: Arc::clone(&server.asked),
            server: Arc::new(server),
        };

        if !model.is_empty() {
            let models = format!(r#"{{"data":[{{"id":"{model}","object":"model"}}]}}"#);
            engine.route("/v1/models", 200, &models);
            for path in [METRICS, "/health", "/version", "_info"] {
                engine.route(path, 404, "");
            }
        }
        engine
    }

    /// An engine for a monitor alone. It answers other paths with 404.
    pub async fn with_metrics(metrics: Answer) -> Self {
        let engine = Self::start("", |mut asked: ReceivedRequest| async move {
            asked.answer(405, "", "").await
        })
        .await;
        engine.route("", 404, "");
        engine.set_metrics(metrics);
        engine
    }

    pub fn connect(&self) -> io::Result<DuplexStream> {
        if !self.server.state.borrow().is_listening() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }

        let (near, far) = wire::pipe();
        tokio::spawn(Arc::clone(&self.server).serve(Box::new(far)));
        Ok(near)
    }

    /// Answers every `GET` whose path ends with `path`, unless a longer route matches.
    pub fn route(&self, path: &'static str, status: u16, body: &str) {
        let answer = Answer::Status(status, body.to_owned());
        self.server.routes.lock().unwrap().insert(path, answer);
    }

    pub fn set_metrics(&self, answer: Answer) {
        self.server.routes.lock().unwrap().insert(METRICS, answer);
    }

    /// Delays all routes but the metrics.
    pub fn delay_routes(&self, delay: Duration) {
        *self.server.route_delay.lock().unwrap() = delay;
    }

    pub fn set_state(&self, state: ProcessState) {
        self.server.state.send_replace(state);
    }

    pub fn kill(&self) {
        self.set_state(ProcessState::Killed);
    }

    /// The number of requests that the script has got.
    pub fn count(&self) -> usize {
        self.asked.lock().unwrap().len()
    }

    /// The heads of the requests that a route has got, and whose path ends with `path`.
    pub fn heads_of(&self, path: &str) -> Vec<String> {
        let heads = self.server.routed_heads.lock().unwrap();
        let matching = heads.iter().filter(|head| path_in(head).ends_with(path));
        matching.cloned().collect()
    }

    pub fn scrapes(&self) -> usize {
        self.heads_of(METRICS).len()
    }

    /// The head of the last request for metrics. Empty before the first.
    pub fn last_scrape(&self) -> String {
        self.heads_of(METRICS).pop().unwrap_or_default()
    }

    /// The number of connections so far.
    pub fn connections(&self) -> usize {
        self.server.connections.load(SeqCst)
    }

    /// The number of open connections.
    pub fn open(&self) -> usize {
        self.server.open_connections.load(SeqCst)
    }
}

impl ProcessState {
    pub(crate) fn is_listening(self) -> bool {
        matches!(self, Self::Running | Self::Frozen)
    }
}

fn bind() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Connections outlive their listener.
#[tokio::main(flavor = "current_thread")]
async fn run_for_ever(listening: impl Future<Output = ()>) {
    listening.await;
    std::future::pending::<()>().await;
}
