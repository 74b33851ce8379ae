//! Passes the publishers of this process's ingestor to its pool, for `--endpoint announced`.

use std::path::PathBuf;
use std::time::Duration;

use common_server::finding::FindingKind;
use indexer_ingest::{FindingText, IngestorMonitor};
use ipnet::IpNet;
use pool_discovery::{AnnouncedEngines, ConnectedEventPublisher, PoolControl};
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until `stop`. The announced engines are remembered in `file`.
pub(super) async fn follow(
    ingestor: IngestorMonitor,
    pool: PoolControl,
    trusted: Vec<IpNet>,
    file: Option<PathBuf>,
    stop: CancellationToken,
) {
    let mut engines = AnnouncedEngines::load(pool, trusted, file).await;
    let mut tick = tokio::time::interval(POLL_INTERVAL);

    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        let silent_hosts = ingestor.silent_peers().await;
        let announcements = announcements(&ingestor).await;

        for refusal in engines.update(&announcements, &silent_hosts).await {
            let describe = || FindingText {
                seen: refusal.seen,
                expected: refusal.expected,
                fix: refusal.advice,
            };
            ingestor
                .findings()
                .add(FindingKind::Refused, &refusal.publisher, describe);
        }
    }
}

async fn announcements(ingestor: &IngestorMonitor) -> Vec<ConnectedEventPublisher> {
    ingestor
        .publishers()
        .await
        .into_iter()
        .filter(|view| view.connections > 0)
        .map(|view| ConnectedEventPublisher {
            publisher: view.publisher.to_string(),
            address: view.publisher.endpoint.address().to_owned(),
            named_by: view.named_by,
        })
        .collect()
}
