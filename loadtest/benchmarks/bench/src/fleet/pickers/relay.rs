//! The network between pickers, with its delay and its breaks.
//!
//! ```text
//!  picker A ◀─▶ A's hub ◀─▶ relay ◀─▶ B's hub ◀─▶ picker B
//! ```
//! A picker reaches a hub in its process without any delay, so each picker has a hub of its own. The relay
//! of two pickers joins each one's hub under the id of the other, and passes their envelopes on unread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use common_live::{LiveViewHub, ScorerStream};
use proto_api::v1;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

/// The time from a break until the stream has been joined again.
const REJOIN_TIME: Duration = Duration::from_millis(500);

/// A hub ends a stream that is silent for much longer.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Samples that take longer come too late to keep a picker from reading the engine itself.
const SAMPLE_DELAY_MS_MAX: f64 = 300.0;

/// How updates travel between pickers.
#[derive(Debug, Clone, Copy, PartialEq, clap::Args)]
pub(crate) struct RelayOptions {
    /// With a trace: milliseconds from one picker through a scorer to another. The default is what real
    /// processes show.
    #[arg(long = "news-delay", default_value_t = Self::default().delay_ms)]
    pub(crate) delay_ms: f64,
    /// With a trace: the share of those messages at which the stream breaks. 1: there is no live view.
    #[arg(long = "news-loss", default_value_t = Self::default().loss)]
    pub(crate) loss: f64,
}

#[derive(Clone)]
pub(super) struct RelayEnd {
    pub(super) hub: Arc<LiveViewHub>,
    /// The id of the hub's picker.
    pub(super) picker: u64,
}

/// One direction of a relay.
struct OneWayRelay {
    from: ScorerStream,
    to: mpsc::Sender<v1::ProcessMessage>,
    recipient: u64,
    random: SmallRng,
}

impl Default for RelayOptions {
    fn default() -> Self {
        Self {
            delay_ms: 2.0,
            loss: 0.0,
        }
    }
}

impl RelayOptions {
    pub(crate) fn validate(&self) -> Result<()> {
        let Self { delay_ms, loss } = *self;
        ensure!(
            (0.0..=60_000.0).contains(&delay_ms),
            "the news' delay is {delay_ms} ms; give 0 to 60000"
        );
        ensure!(
            (0.0..=1.0).contains(&loss),
            "the news' loss is {loss}; give 0 to 1"
        );
        Ok(())
    }

    pub(super) fn carries_samples(&self) -> bool {
        self.loss == 0.0 && self.delay_ms <= SAMPLE_DELAY_MS_MAX
    }
}

/// Starts a relay for each pair of pickers.
pub(super) async fn connect(ends: Vec<RelayEnd>, options: RelayOptions, seed: u64) {
    let Some(first) = ends.first() else {
        return;
    };
    let group = first.group().await;

    let mut random = SmallRng::seed_from_u64(seed);
    for (position, one) in ends.iter().enumerate() {
        for other in &ends[..position] {
            let pair = [one.clone(), other.clone()];
            tokio::spawn(relay(pair, group, options, SmallRng::from_rng(&mut random)));
        }
    }
}

async fn relay(
    [one, other]: [RelayEnd; 2],
    group: u64,
    options: RelayOptions,
    mut random: SmallRng,
) {
    loop {
        let (to_one, from_one) = one.join_as(other.picker, group);
        let (to_other, from_other) = other.join_as(one.picker, group);
        let mut direction = |from, to, recipient| OneWayRelay {
            from,
            to,
            recipient,
            random: SmallRng::from_rng(&mut random),
        };

        tokio::select! {
            biased;
            _ = direction(from_one, to_other, other.picker).run(options) => {}
            _ = direction(from_other, to_one, one.picker).run(options) => {}
        }
        sleep(REJOIN_TIME).await;
    }
}

impl RelayEnd {
    fn join_as(&self, id: u64, group: u64) -> (mpsc::Sender<v1::ProcessMessage>, ScorerStream) {
        let host = String::new();
        let greeting = v1::ProcessMessage {
            identity: Some(v1::ProcessIdentity { id, host }),
            group: Some(group),
            ..Default::default()
        };

        let (sender, receiver) = mpsc::channel(1);
        let messages = tokio_stream::once(greeting).chain(ReceiverStream::new(receiver));
        (sender, self.hub.join(messages.map(Ok), &Default::default()))
    }

    /// The picker's group, which a hub tells only to other pickers.
    async fn group(&self) -> u64 {
        let (_sender, messages) = self.join_as(!self.picker, 0);
        let mut listings = messages.filter_map(|message| {
            let mut pickers = message.ok()?.pickers?.pickers.into_iter();
            pickers.find(|picker| picker.id == self.picker)
        });
        listings.next().await.expect("a picker joins its hub").group
    }
}

impl OneWayRelay {
    /// Returns when the stream breaks.
    async fn run(mut self, options: RelayOptions) -> Option<()> {
        let delay = Duration::from_secs_f64(options.delay_ms / 1e3);
        let mut under_way = VecDeque::<(Instant, v1::Envelope)>::new();
        let mut heartbeat_at = Instant::now() + HEARTBEAT;

        loop {
            let arrival = under_way
                .front()
                .map_or(heartbeat_at, |(due_at, _)| *due_at);
            tokio::select! {
                biased;
                message = self.from.next() => {
                    for mut envelope in message?.ok()?.envelopes {
                        if self.random.random_bool(options.loss) {
                            return None;
                        }
                        envelope.to = vec![self.recipient];
                        under_way.push_back((Instant::now() + delay, envelope));
                    }
                }
                () = sleep_until(arrival.min(heartbeat_at)) => {
                    self.to.send(take_due(&mut under_way)).await.ok()?;
                    heartbeat_at = Instant::now() + HEARTBEAT;
                }
            }
        }
    }
}

fn take_due(under_way: &mut VecDeque<(Instant, v1::Envelope)>) -> v1::ProcessMessage {
    let now = Instant::now();
    let due = under_way.partition_point(|(due_at, _)| *due_at <= now);
    v1::ProcessMessage {
        envelopes: under_way
            .drain(..due)
            .map(|(_, envelope)| envelope)
            .collect(),
        ..Default::default()
    }
}
