//! Opens a watch at the first node that serves it.

use proto_api::v1::store_client::StoreClient;
use proto_api::v1::watch_response::Item;
use proto_api::{StoreFailure, v1};
use proto_model::Rules;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Streaming};

use super::SharedStoreClient;
use super::clock::NodeClockEstimator;
use super::diagnosis::{SLOW, failure, unavailable};
use crate::clocks::steady_ms;
use crate::seam::{Position, WatchError};

/// The server splits messages far below this size.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A watch at one node that has sent its first item.
pub(super) struct OpenWatchStream {
    pub(super) address: String,
    pub(super) clock: NodeClockEstimator,
    pub(super) first: Option<v1::WatchResponse>,
    pub(super) stream: Streaming<v1::WatchResponse>,
}

/// Opens a watch after `after`, retrying for up to `watch_patience`.
///
/// A node that continues from `after` is preferred to one that begins with a
/// snapshot: the latter may have lost its data. Its snapshot is taken only if no
/// reachable node continues.
pub(super) async fn open(
    client: &SharedStoreClient,
    after: Option<Position>,
) -> Result<OpenWatchStream, WatchError> {
    let begun = Instant::now();
    let until = begun + client.settings.watch_patience;
    let mut passes = 0;
    loop {
        let mut last = unavailable("no node was tried");
        let mut failed_node = String::new();
        let mut snapshot = None;

        for address in client.nodes.in_order() {
            if snapshot.is_some() && client.nodes.failed_recently(&address) {
                continue;
            }
            match open_at(client, &address, after).await {
                Ok(watch) if after.is_some() && begins_with_snapshot(&watch) => {
                    snapshot.get_or_insert(watch);
                }
                Ok(watch) => return Ok(opened(client, watch)),
                Err(StoreFailure::Diverged { at }) => return Err(WatchError::Diverged { at }),
                Err(failure) => {
                    tracing::debug!(node = address, %failure, "no watch here");
                    client.metrics.watch_opened(failure.as_str());
                    client.nodes.failed(&address);
                    if begun.elapsed() >= SLOW {
                        client.warnings.warn(&address, &failure);
                    }
                    last = failure;
                    failed_node = address;
                }
            }
        }
        if let Some(watch) = snapshot {
            return Ok(opened(client, watch));
        }

        client.warnings.warn(&failed_node, &last);
        passes += 1;
        let delay = client.settings.backoff.delay(passes);
        if Instant::now() + delay >= until {
            let reason = format!("no node of the store serves a watch; last: {last}");
            return Err(WatchError::Unavailable { reason });
        }
        sleep(delay).await;
    }
}

fn opened(client: &SharedStoreClient, watch: OpenWatchStream) -> OpenWatchStream {
    client.metrics.watch_opened("ok");
    client.nodes.served(&watch.address);
    watch
}

fn begins_with_snapshot(watch: &OpenWatchStream) -> bool {
    let item = watch.first.as_ref().and_then(|first| first.item.as_ref());
    matches!(item, Some(Item::SnapshotBegin(_)))
}

/// Every watch has its own connection, because a slow reader fills the connection's
/// flow-control window.
async fn open_at(
    client: &SharedStoreClient,
    address: &str,
    after: Option<Position>,
) -> Result<OpenWatchStream, StoreFailure> {
    let settings = &client.settings;
    let tls = settings.tls.is_some();
    let channel = settings
        .dialer(address)
        .map_err(unavailable)?
        .connect_lazy();
    let mut store = StoreClient::with_interceptor(channel, client.nodes.expected_store())
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = Request::new(v1::WatchRequest {
        after: after.map(|position| position.revision.0),
        fingerprint: after
            .and_then(|position| position.fingerprint)
            .map(Into::into),
        rules: Rules::NEWEST.0,
        ..Default::default()
    });

    let opening = async {
        let mut stream = store.watch(request).await?.into_inner();
        let first = stream.message().await?;
        Ok::<_, tonic::Status>((first, stream))
    };
    let limit = settings.watch_first;
    let (first, stream) = timeout(limit, opening)
        .await
        .map_err(|_| unavailable(format!("said nothing within {limit:?}")))?
        .map_err(|status| failure(&status, tls))?;

    let first = first.ok_or_else(|| unavailable("ended the watch unexpectedly"))?;
    Ok(OpenWatchStream {
        address: address.to_owned(),
        clock: NodeClockEstimator::new(&first, steady_ms()),
        first: Some(first),
        stream,
    })
}
