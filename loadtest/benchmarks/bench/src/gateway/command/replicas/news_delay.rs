//! Measures how long gateway replicas take to learn of each other's requests. A listen-only picker
//! records when the first update about each request arrives.
//!
//! With `loadtest-bench gateway replicas --gateways 2,17 --load 45 --news-delay`, an update arrives
//! a median of 1.7 ms after the client has sent its request among two gateways, and 2.6 ms among
//! 17. Each gateway reads the updates of all others, so their cost grows with the number of
//! gateways.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use proto_api::v1;
use proto_api::v1::live_view_client::LiveViewClient;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::traffic::ServedCompletion;
use crate::gateway::lock;
use crate::quantiles::Quantiles;

const HEARTBEAT: Duration = Duration::from_millis(250);

/// When requests were first heard of, by the length of their prompts.
type Heard = Arc<Mutex<HashMap<u32, Vec<Instant>>>>;

pub(super) struct UpdateListener {
    heard: Heard,
    _tasks: JoinSet<()>,
}

impl UpdateListener {
    /// Joins the group of the pickers that the scorer already has.
    pub(super) async fn join(scorer: SocketAddr) -> Result<Self> {
        let (outgoing, unsent) = mpsc::channel(4);
        let mut client = LiveViewClient::connect(format!("http://{scorer}")).await?;
        let mut incoming = client.join(ReceiverStream::new(unsent)).await?.into_inner();

        let in_group = |group| v1::ProcessMessage {
            group: Some(group),
            ..v1::ProcessMessage::default()
        };
        let first = v1::ProcessMessage {
            identity: Some(v1::ProcessIdentity::default()),
            ..in_group(0)
        };
        outgoing.send(first).await?;
        outgoing
            .send(in_group(other_group(&mut incoming).await?))
            .await?;

        let heard = Heard::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(listen(incoming, Arc::clone(&heard)));
        tasks.spawn(async move {
            while outgoing.send(v1::ProcessMessage::default()).await.is_ok() {
                tokio::time::sleep(HEARTBEAT).await;
            }
        });
        Ok(Self {
            heard,
            _tasks: tasks,
        })
    }

    /// Seconds from a client's sending to the news. They include the gateway's whole decision. Requests
    /// are recognised by their lengths, which without a trace repeat only after a hundred others.
    pub(super) fn delays(&self, served: &[ServedCompletion]) -> Quantiles {
        let heard = lock(&self.heard);
        let delay = |request: &ServedCompletion| {
            let times = heard.get(&request.prompt_tokens)?;
            let heard_at = times.get(times.partition_point(|time| *time < request.sent_at))?;
            Some((*heard_at - request.sent_at).as_secs_f64())
        };
        Quantiles::of(served.iter().filter_map(delay).collect())
    }
}

async fn other_group(incoming: &mut Streaming<v1::ScorerMessage>) -> Result<u64> {
    loop {
        let message = incoming.message().await?;
        let list = message.context("the scorer has no other picker")?.pickers;
        let mut pickers = list.into_iter().flat_map(|list| list.pickers);
        if let Some(other) = pickers.find(|picker| picker.id != 0) {
            return Ok(other.group);
        }
    }
}

async fn listen(mut incoming: Streaming<v1::ScorerMessage>, heard: Heard) {
    let mut known = HashSet::new();
    while let Ok(Some(message)) = incoming.message().await {
        let now = Instant::now();
        for envelope in message.envelopes {
            let news = v1::PickerNews::decoded(envelope.content).unwrap_or_default();
            for request in news.requests {
                if known.insert((envelope.from, request.number)) {
                    lock(&heard)
                        .entry(request.prompt_tokens)
                        .or_default()
                        .push(now);
                }
            }
        }
    }
}
