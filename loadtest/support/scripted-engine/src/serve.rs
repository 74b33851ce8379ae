//! Serves connections by the routes, the script and the state of the process.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::{Answer, Connection, ProcessState, ReceivedRequest};

pub(crate) const METRICS: &str = "/metrics";

type Script =
    Box<dyn Fn(ReceivedRequest) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

pub(crate) struct Server {
    address: SocketAddr,
    script: Script,
    pub(crate) state: watch::Sender<ProcessState>,
    pub(crate) routes: Mutex<BTreeMap<&'static str, Answer>>,
    pub(crate) route_delay: Mutex<Duration>,
    pub(crate) routed_heads: Mutex<Vec<String>>,
    pub(crate) asked: Arc<Mutex<Vec<(String, String)>>>,
    pub(crate) connections: AtomicUsize,
    pub(crate) open_connections: AtomicUsize,
}

impl Server {
    pub(crate) fn new(address: SocketAddr, script: Script) -> Self {
        Self {
            address,
            script,
            state: watch::Sender::default(),
            routes: Mutex::default(),
            route_delay: Mutex::default(),
            routed_heads: Mutex::default(),
            asked: Arc::default(),
            connections: AtomicUsize::new(0),
            open_connections: AtomicUsize::new(0),
        }
    }

    pub(crate) async fn listen(self: Arc<Self>, listener: std::net::TcpListener) {
        let listener = TcpListener::from_std(listener).unwrap();
        let is_listening = ProcessState::is_listening;
        while let Some(Ok((stream, _))) = self.run_while(is_listening, listener.accept()).await {
            tokio::spawn(Arc::clone(&self).serve(Box::new(stream)));
        }
    }

    pub(crate) async fn serve(self: Arc<Self>, stream: Box<dyn Connection>) {
        self.connections.fetch_add(1, SeqCst);
        self.open_connections.fetch_add(1, SeqCst);

        let routing = self.answer_routes(stream);
        if let Some(Some(asked)) = self.run_while(ProcessState::is_listening, routing).await {
            let request = (asked.head.clone(), asked.body.clone());
            self.asked.lock().unwrap().push(request);

            let is_alive = |state| state != ProcessState::Killed;
            self.run_while(is_alive, (self.script)(asked)).await;
        }

        self.open_connections.fetch_sub(1, SeqCst);
    }

    /// Returns the connection's first request without a route.
    async fn answer_routes(&self, stream: Box<dyn Connection>) -> Option<ReceivedRequest> {
        let mut asked = ReceivedRequest::read(stream, self.address).await?;
        while let Some(answer) = self.answer_for(&asked) {
            self.routed_heads.lock().unwrap().push(asked.head.clone());

            let delay = *self.route_delay.lock().unwrap();
            if !delay.is_zero() && !asked.path().ends_with(METRICS) {
                sleep(delay).await;
            }

            send(answer, &mut asked).await?;
            asked = asked.next_request().await?;
        }
        Some(asked)
    }

    fn answer_for(&self, asked: &ReceivedRequest) -> Option<Answer> {
        let routes = self.routes.lock().unwrap();
        let (_, answer) = routes
            .iter()
            .filter(|(path, _)| asked.head.starts_with("GET ") && asked.path().ends_with(**path))
            .max_by_key(|(path, _)| path.len())?;
        Some(answer.clone())
    }

    /// Drops `work` once the state does not `allow` it, and suspends it while the process stands still.
    async fn run_while<T>(
        &self,
        allow: fn(ProcessState) -> bool,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut states = self.state.subscribe();
        let mut work = pin!(work);
        loop {
            let state = *states.borrow_and_update();
            if !allow(state) {
                return None;
            }

            let stands_still = matches!(state, ProcessState::Frozen | ProcessState::Terminated);
            tokio::select! {
                biased;
                _ = states.changed() => {}
                done = &mut work, if !stands_still => return Some(done),
            }
        }
    }
}

/// `None` if the connection ends.
async fn send(answer: Answer, asked: &mut ReceivedRequest) -> Option<()> {
    match answer {
        Answer::Text(text) => asked.answer(200, "", &text).await,
        Answer::Status(status, text) => asked.answer(status, "", &text).await,
        Answer::Raw(bytes) => {
            asked.stream.write_all(&bytes).await.ok();
            return None;
        }
        Answer::Endless(bytes) => {
            asked.write("HTTP/1.1 200 OK\r\n\r\n").await;
            loop {
                asked.stream.write_all(&bytes).await.ok()?;
            }
        }
        Answer::Silence => {}
    }
    Some(())
}
