//! Engines that read a model's name as the sources of SGLang 1.0.2, vLLM 0.36 and llama-server do.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use common_engine::EngineKind;
use loadtest_scripted_engine::wire;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio::time::Instant;

/// The routes on which SGLang reads an adapter from the model's name.
pub(super) const ADAPTER_ROUTES: [&str; 5] = [
    "/v1/chat/completions",
    "/v1/completions",
    "/v1/embeddings",
    "/v1/messages",
    "/invocations",
];

#[derive(Debug, Clone)]
pub(super) struct Process {
    pub(super) kind: EngineKind,
    pub(super) base: &'static str,
    /// SGLang lists the path of new weights in place of `base`.
    pub(super) listed_base: &'static str,
    pub(super) has_lora: bool,
    pub(super) adapters: BTreeSet<&'static str>,
    /// SGLang does not list these, and loads them again for a request.
    pub(super) evicted: BTreeSet<&'static str>,
}

pub(super) struct StandIn {
    pub(super) address: SocketAddr,
    pub(super) kind: EngineKind,
    /// `None` while the port is closed. The time is that of the last change.
    pub(super) state: watch::Sender<(Option<Process>, Instant)>,
}

impl StandIn {
    pub(super) fn process(&self) -> Option<Process> {
        self.state.borrow().0.clone()
    }

    pub(super) fn set(&self, process: Option<Process>) {
        self.state.send_replace((process, Instant::now()));
    }

    pub(super) fn connect(self: Arc<Self>) -> io::Result<DuplexStream> {
        self.process().ok_or(io::ErrorKind::ConnectionRefused)?;

        let (near, far) = wire::pipe();
        tokio::spawn(async move {
            let mut state = self.state.subscribe();
            tokio::select! {
                biased;
                _ = async { state.wait_for(|(process, _)| process.is_none()).await.is_ok() } => {}
                _ = self.answer_requests(far) => {}
            }
        });
        Ok(near)
    }

    async fn answer_requests(&self, mut stream: DuplexStream) -> Option<()> {
        loop {
            let message = wire::read(&mut stream).await?;
            let path = message.split(' ').nth(1)?;
            let process = self.process()?;

            let (status, body) = if message.starts_with("GET") {
                process.describe(path)
            } else {
                process.answer(path, wire::body_of(&message).as_bytes())
            };
            let response = wire::response(status, &body.to_string());
            stream.write_all(response.as_bytes()).await.ok()?;
        }
    }
}

impl Process {
    /// A success has the `base` and the `adapter` that have computed it.
    pub(super) fn answer(&self, path: &str, body: &[u8]) -> (u16, Value) {
        let body: Value = serde_json::from_slice(body).unwrap();
        let model = body["model"].as_str().unwrap();

        let adapter = match self.kind {
            EngineKind::Sglang => self.adapter_at_sglang(path, model),
            EngineKind::Vllm if self.adapters.contains(model) => Ok(Some(model)),
            EngineKind::Vllm if model != self.base => Err((404, "The model does not exist.")),
            _ => Ok(None),
        };
        match adapter {
            Ok(adapter) => (200, json!({"base": self.base, "adapter": adapter})),
            Err((status, message)) => (status, json!({"message": message})),
        }
    }

    fn adapter_at_sglang<'m>(
        &self,
        path: &str,
        model: &'m str,
    ) -> Result<Option<&'m str>, (u16, &'static str)> {
        let (base, adapter) = match model.strip_prefix(self.listed_base) {
            Some("") => (model, ""),
            Some(rest) if rest.starts_with(':') => (self.listed_base, &rest[1..]),
            _ => model.split_once(':').unwrap_or((model, "")),
        };
        let adapter = adapter.trim();

        let is_known = |name: &str| name == self.listed_base || self.adapters.contains(name);
        if path == "/v1/responses" && !is_known(model) && !is_known(base.trim()) {
            Err((404, "The model does not exist"))
        } else if adapter.is_empty() || !ADAPTER_ROUTES.contains(&path) {
            Ok(None)
        } else if !self.has_lora {
            Err((400, "An adapter was requested, but LoRA is not enabled"))
        } else if self.adapters.contains(adapter) || self.evicted.contains(adapter) {
            Ok(Some(adapter))
        } else {
            Err((400, "Got LoRA adapter that has never been loaded"))
        }
    }

    fn describe(&self, path: &str) -> (u16, Value) {
        let owner = self.kind.traits().owner;
        let adapters = self.adapters.iter();
        let mut models = vec![json!({"id": self.listed_base, "owned_by": owner})];
        models.extend(adapters.map(|id| json!({"id": id, "parent": self.listed_base})));

        let body = match (self.kind, path) {
            (_, "/v1/models") => json!({"data": models}),
            (_, "/health" | "/ready") => json!({}),
            (EngineKind::Sglang, "/server_info") => {
                json!({"version": "1.0.2", "served_model_name": self.base, "enable_lora": self.has_lora})
            }
            _ => return (404, json!({})),
        };
        (200, body)
    }
}
