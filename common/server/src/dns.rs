//! Looks up host names, and notices when a name has moved to another address.

use std::net::IpAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::sleep;

/// How often a name is looked up again.
pub const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A name has moved after this many answers in a row. One may come from an outdated cache.
const CONFIRMATIONS: u32 = 3;

const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when `host` leads only to other addresses than `known`. A failed lookup proves nothing,
/// so connections outlast an outage of DNS.
pub async fn name_moved(host: &str, known: &[IpAddr]) {
    if host.parse::<IpAddr>().is_ok() {
        return std::future::pending().await;
    }

    let current = other_addresses(known, || addresses_of(host)).await;
    tracing::info!(host, from = ?known, to = ?current, "a host name has moved; connecting again");
}

/// Empty if the lookup fails. There is no timeout, because an abandoned lookup keeps its thread.
pub(crate) async fn addresses_of(host: &str) -> Vec<IpAddr> {
    let found = lookup_host((host, 0)).await.into_iter().flatten();
    found.map(|address| address.ip()).collect()
}

async fn other_addresses<F>(known: &[IpAddr], mut look_up: impl FnMut() -> F) -> Vec<IpAddr>
where
    F: Future<Output = Vec<IpAddr>>,
{
    let mut confirmations = 0;
    loop {
        let pause = match confirmations {
            0 => LOOKUP_INTERVAL,
            _ => CONFIRMATION_INTERVAL,
        };
        sleep(pause).await;

        let current = look_up().await;
        // A connection to 0.0.0.0 has a local address as its peer.
        let is_known = |address: &IpAddr| known.contains(address) || address.is_unspecified();
        if current.is_empty() || current.iter().any(is_known) {
            confirmations = 0;
            continue;
        }

        confirmations += 1;
        if confirmations == CONFIRMATIONS {
            return current;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::time::timeout;

    use super::*;

    const OLD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const NEW: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    /// DNS repeats `answers` for an hour.
    async fn has_moved(answers: &[&[IpAddr]]) -> bool {
        let mut answers = answers.iter().cycle();
        let moved = other_addresses(&[OLD], || ready(answers.next().unwrap().to_vec()));
        timeout(Duration::from_secs(3600), moved).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn dns_change_is_detected_only_if_consecutive_answers_lack_the_old_address() {
        assert!(has_moved(&[&[OLD], &[], &[NEW], &[NEW], &[NEW]]).await);

        assert!(!has_moved(&[&[]]).await, "DNS is away");
        assert!(!has_moved(&[&[NEW, OLD]]).await, "one more address");
        assert!(!has_moved(&[&[NEW], &[OLD]]).await, "two caches differ");
    }
}
