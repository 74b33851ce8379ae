//! A picker under test, and a gateway's side of its streams.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use common_features::testing::eventually;
use common_openai::{Refused, RefusedKind, Usage};
use envoy_types::pb::envoy::service::ext_proc::v3::external_processor_client::ExternalProcessorClient;
use envoy_types::pb::envoy::service::ext_proc::v3::{ProcessingRequest, ProcessingResponse};
use futures::future::BoxFuture;
use router_decision::{
    Decide, End, KnownClient, RequestEvent, ResponseObserver, RouteRequest, Routed, Subset,
};
use router_ext_proc::{Listeners, ReadinessAndShutdown, ServeError, Settings, StreamStats, serve};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Long enough for every machine; reached only where something hangs.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) const FIRST: &str = "10.0.0.1:8000";

/// What an observer was told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Note {
    Responded(u16, Option<SocketAddr>),
    Progressed,
    Finished(End, Option<Usage>),
    Dropped,
}

/// The notes of all observers, and what was asked.
#[derive(Default)]
pub(crate) struct CallLog {
    notes: Mutex<Vec<Note>>,
    pub(crate) asked: Mutex<Vec<RouteRequest>>,
    /// The requests that were refused without a decision.
    pub(crate) refused: Mutex<Vec<RefusedKind>>,
}

impl CallLog {
    pub(crate) fn notes(&self) -> Vec<Note> {
        self.notes.lock().unwrap().clone()
    }

    fn note(&self, note: Note) {
        self.notes.lock().unwrap().push(note);
    }

    pub(crate) fn observer(self: &Arc<Self>) -> Box<dyn ResponseObserver> {
        Box::new(Recorded {
            call_log: Arc::clone(self),
            served: None,
            finished: false,
        })
    }
}

struct Recorded {
    call_log: Arc<CallLog>,
    served: Option<SocketAddr>,
    finished: bool,
}

impl ResponseObserver for Recorded {
    fn on(&mut self, event: RequestEvent<'_>) {
        match event {
            RequestEvent::Forwarded(engine) => self.served = Some(engine.id.address),
            RequestEvent::Responded(status) => {
                self.call_log
                    .note(Note::Responded(status, self.served.take()));
            }
            RequestEvent::Progressed => self.call_log.note(Note::Progressed),
            RequestEvent::Finished(end, usage) => {
                self.finished = true;
                self.call_log.note(Note::Finished(end, usage));
            }
            _ => {}
        }
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        if !self.finished {
            self.call_log.note(Note::Dropped);
        }
    }
}

pub(crate) type Answer = Result<Routed, Refused>;
type Script = Box<dyn Fn(RouteRequest, Arc<CallLog>) -> BoxFuture<'static, Answer> + Send + Sync>;

struct Scripted {
    script: Script,
    call_log: Arc<CallLog>,
}

#[async_trait]
impl Decide for Scripted {
    async fn decide(&self, asked: RouteRequest) -> Answer {
        (self.script)(asked, Arc::clone(&self.call_log)).await
    }

    fn refused(&self, _request_id: &str, _client: Option<&KnownClient>, kind: RefusedKind) {
        self.call_log.refused.lock().unwrap().push(kind);
    }
}

/// To this endpoint, with nothing changed.
pub(crate) fn routed_to(endpoint: &str, call_log: &Arc<CallLog>) -> Routed {
    Routed {
        endpoints: vec![pool_monitor::Engine::at(endpoint.parse().unwrap())],
        model: String::new(),
        body: None,
        transfers: None,
        fallback_model: None,
        is_single_use: false,
        requirements: Default::default(),
        set_headers: Vec::new(),
        remove_headers: Vec::new(),
        client_model: None,
        engine_model: None,
        cluster_hop: None,
        is_confined: false,
        observer: call_log.observer(),
    }
}

pub(crate) fn refused(kind: RefusedKind) -> Refused {
    Refused::new(kind, "because")
}

/// The first of three endpoints that the subset allows.
fn first_allowed(asked: RouteRequest, call_log: &Arc<CallLog>) -> Answer {
    let pool = [FIRST, "10.0.0.2:8000", "[2001:db8::1]:8000"];
    let allowed = |endpoint: &&str| {
        let address: SocketAddr = endpoint.parse().unwrap();
        match &asked.subset {
            Subset::Whole => true,
            Subset::Only(entries) => entries.iter().any(|entry| {
                entry.ip == address.ip() && entry.port.is_none_or(|port| port == address.port())
            }),
        }
    };
    let chosen = pool.into_iter().find(allowed);
    call_log.asked.lock().unwrap().push(asked);
    let endpoint = chosen.ok_or_else(|| refused(RefusedKind::NoEndpoint))?;
    Ok(routed_to(endpoint, call_log))
}

/// A picker that serves.
pub(crate) struct Picker {
    pub(crate) address: SocketAddr,
    pub(crate) health: SocketAddr,
    pub(crate) stats: Arc<StreamStats>,
    pub(crate) call_log: Arc<CallLog>,
    pub(crate) ready: watch::Sender<bool>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) serving: JoinHandle<Result<(), ServeError>>,
}

impl Drop for Picker {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// Plaintext, and as quick to end as can be.
pub(crate) fn settings() -> Settings {
    Settings {
        tls: false,
        drain_delay: Duration::ZERO,
        // A busy machine is no reason for a late decision.
        decision_timeout: PATIENCE,
        ..Settings::default()
    }
}

impl Picker {
    /// Picks the first endpoint that the subset allows.
    pub(crate) async fn start() -> Self {
        Self::with(settings()).await
    }

    pub(crate) async fn with(settings: Settings) -> Self {
        Self::scripted(settings, |asked, call_log| {
            Box::pin(async move { first_allowed(asked, &call_log) })
        })
        .await
    }

    pub(crate) async fn scripted(
        settings: Settings,
        script: impl Fn(RouteRequest, Arc<CallLog>) -> BoxFuture<'static, Answer>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let listen = || async { TcpListener::bind("127.0.0.1:0").await.unwrap() };
        let (ext_proc, health) = (listen().await, listen().await);
        let (address, health_address) =
            (ext_proc.local_addr().unwrap(), health.local_addr().unwrap());
        let (call_log, stats) = (
            Arc::new(CallLog::default()),
            Arc::new(StreamStats::default()),
        );
        let (ready, readiness) = watch::channel(true);
        let shutdown = CancellationToken::new();
        let decide = Arc::new(Scripted {
            script: Box::new(script),
            call_log: Arc::clone(&call_log),
        });
        let listeners = Listeners {
            pools: Vec::new(),
            ext_proc,
            health: Some(health),
            callers: common_server::access::Allowlist::EVERYBODY,
        };
        let life = ReadinessAndShutdown {
            readiness,
            shutdown: shutdown.clone(),
        };
        let serving = serve(listeners, decide, settings, Arc::clone(&stats), life);
        Self {
            address,
            health: health_address,
            stats,
            call_log,
            ready,
            shutdown,
            serving: tokio::spawn(serving),
        }
    }

    pub(crate) async fn channel(&self) -> Channel {
        connect(format!("http://{}", self.address)).await
    }

    /// Whether at least so many bytes are counted.
    pub(crate) fn holds(&self, bytes: u64) -> bool {
        self.stats.bytes_buffered.get() >= bytes
    }

    /// A stream on a connection of its own.
    pub(crate) async fn call(&self) -> Call {
        Call::on(self.channel().await).await
    }
}

pub(crate) async fn connect(address: String) -> Channel {
    let endpoint = Channel::from_shared(address).unwrap();
    endpoint.connect().await.unwrap()
}

/// One stream, as a gateway sees it.
pub(crate) struct Call {
    /// `None` once half-closed.
    send: Option<mpsc::Sender<ProcessingRequest>>,
    answers: Streaming<ProcessingResponse>,
}

impl Call {
    pub(crate) async fn on(channel: Channel) -> Self {
        let (send, messages) = mpsc::channel(1_024);
        let mut client =
            ExternalProcessorClient::new(channel).max_decoding_message_size(usize::MAX);
        let answers = client.process(ReceiverStream::new(messages)).await.unwrap();
        Self {
            send: Some(send),
            answers: answers.into_inner(),
        }
    }

    pub(crate) async fn send(&self, message: ProcessingRequest) {
        let send = self.send.as_ref().expect("an open stream");
        timeout(PATIENCE, send.send(message))
            .await
            .unwrap()
            .unwrap();
    }

    /// Sends if the picker still listens.
    pub(crate) async fn try_send(&self, message: ProcessingRequest) -> bool {
        let send = self.send.as_ref().expect("an open stream");
        timeout(PATIENCE, send.send(message)).await.unwrap().is_ok()
    }

    pub(crate) fn half_close(&mut self) {
        self.send = None;
    }

    /// The next answer; `None` at an end with OK.
    pub(crate) async fn next(&mut self) -> Result<Option<ProcessingResponse>, Status> {
        let answer = timeout(PATIENCE, self.answers.message()).await;
        answer.expect("an answer in time")
    }

    pub(crate) async fn answer(&mut self) -> ProcessingResponse {
        self.next().await.unwrap().expect("an answer")
    }

    pub(crate) async fn ended(&mut self) {
        let end = self.next().await;
        assert!(matches!(end, Ok(None)), "an end with OK, not {end:?}");
    }

    /// A request without body, routed.
    pub(crate) async fn routed(&mut self) {
        self.send(super::messages::request_headers(&[], true)).await;
        super::messages::common(&self.answer().await);
    }
}

pub(crate) async fn until(condition: impl FnMut() -> bool) {
    eventually("the condition", condition).await;
}

/// The body of the last request that was asked about.
pub(crate) fn last_body(call_log: &CallLog) -> Option<Bytes> {
    let asked = call_log.asked.lock().unwrap();
    asked.last().expect("a request").body.clone()
}
