//! `ShareReadings`, for scorers of 0.1.0 (Raft 4). While no scorer offers the live view, pickers exchange
//! engines' metrics samples by this call.

use std::sync::Arc;
use std::time::Duration;

use common_live::{LiveViewMember, ScorerLinkState};
use common_server::backoff::Backoff;
use hashbrown::HashMap;
use proto_api::v1;
use router_monitor::{Engines, SampleExchange};
use tokio::time::{Instant, sleep, timeout};

use super::{ScorerClient, Scorers};
use crate::PickerSettings;
use crate::stable_hash;

/// A picker that has not heard of other pickers sends no samples, and looks for others this often.
const PAUSE_ALONE: Duration = Duration::from_secs(1);
const ALONE_AFTER: Duration = PAUSE_ALONE.saturating_mul(3);

const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a scorer is passed over after failures. Scorers up to 0.1.0 (Raft 3) lack the call, and
/// so always fail.
const PASSED_OVER: Backoff = Backoff {
    min: Duration::from_millis(250),
    max: Duration::from_secs(30),
};

/// The exchange with one scorer.
#[derive(Default)]
struct SampleRelayProgress {
    cursor: u64,
    failures: u32,
    retry_at: Option<Instant>,
}

impl SampleRelayProgress {
    fn is_due(&self) -> bool {
        self.retry_at
            .is_none_or(|retry_at| retry_at <= Instant::now())
    }

    fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(Instant::now() + PASSED_OVER.longest(self.failures));
    }
}

impl Scorers {
    /// Exchanges `samples` after each `pause`, until [`stop`](Self::stop).
    pub(crate) fn share_readings(
        &self,
        samples: SampleExchange,
        pause: Duration,
        engines: &Arc<Engines>,
        settings: &PickerSettings,
    ) {
        let client = Arc::clone(&self.shared);
        let cluster = settings.cluster.clone();
        self.spawn(run(client, samples, pause, Arc::clone(engines), cluster));
    }
}

fn has_only_older_scorers(member: &LiveViewMember) -> bool {
    let links = member.links();
    let has = |wanted| links.iter().any(|(_, state)| *state == wanted);
    has(ScorerLinkState::Older) && !has(ScorerLinkState::Joined)
}

async fn run(
    client: Arc<ScorerClient>,
    mut exchange: SampleExchange,
    pause: Duration,
    engines: Arc<Engines>,
    cluster: Option<String>,
) {
    let picker = client.member.id();
    let mut relays = HashMap::<String, SampleRelayProgress>::new();
    let mut others_seen_at = Instant::now();

    loop {
        let is_alone = others_seen_at.elapsed() > ALONE_AFTER;
        sleep(if is_alone { PAUSE_ALONE } else { pause }).await;
        if !has_only_older_scorers(&client.member) {
            continue;
        }

        let pool = &engines.current().view.pool;
        let group = stable_hash(&(SampleExchange::FORMAT, &cluster, pool));
        let nodes = client.pool.nodes();
        relays.retain(|name, _| nodes.iter().any(|node| node.name == *name));

        // All pickers of a group choose the same scorer.
        let chosen = nodes
            .iter()
            .filter(|node| {
                node.is_available()
                    && relays
                        .get(&node.name)
                        .is_none_or(SampleRelayProgress::is_due)
            })
            .min_by_key(|node| stable_hash(&(group, &node.name)));
        let Some(node) = chosen else {
            continue;
        };

        let relay = relays.entry(node.name.clone()).or_default();
        let request = v1::ShareReadingsRequest {
            group,
            picker,
            cursor: relay.cursor,
            readings: if is_alone {
                Vec::new()
            } else {
                exchange.outgoing()
            },
        };
        let asked_at = Instant::now();
        let call = node.api.share_readings(request, EXCHANGE_TIMEOUT);
        let Ok(Ok(answer)) = timeout(EXCHANGE_TIMEOUT, call).await else {
            tracing::debug!(scorer = %node.name, "metrics samples were not shared");
            relay.failed();
            continue;
        };

        relay.cursor = answer.cursor;
        relay.failures = 0;
        for batch in answer.others {
            others_seen_at = asked_at;
            if let Some(sent_at) = asked_at.checked_sub(Duration::from_micros(batch.age_us)) {
                exchange.incoming(batch.picker, &batch.readings, sent_at);
            }
        }
    }
}
