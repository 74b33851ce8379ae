//! Sends this process's status to the scorers.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use common_live::{Member, ScorerAddresses, StatusSections};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::status::{INGEST_FINDINGS, Identity, LOADS, POOLS};
use crate::config::{Config, Role};
use crate::dashboard::Overview;
use crate::roles::{Process, host_name};

/// How often the status is checked for changes.
const INTERVAL: Duration = Duration::from_secs(1);

/// The sections that consist of counts, and so change all the time.
const PACED_SECTIONS: [&str; 2] = [LOADS, INGEST_FINDINGS];

/// What each of them may cost. The loads of 1,000 endpoints are then sent about every 5 s.
const PACED_BYTES_PER_S: usize = 8 << 10;

/// Names the process, and makes it known to the scorers of `epp.scorers`. A picker must have been built by
/// now, because the process shares its stream.
pub(crate) fn join(config: &Config, process: &mut Process, role: Role, http_port: u16) {
    let overview = Arc::clone(&process.overview);
    let stop = process.roles.stop();

    overview.identity.get_or_init(|| Identity {
        name: format!("{}:{http_port}", host_name()),
        role: role.name(),
        version: concat!(env!("CARGO_PKG_VERSION"), " (", env!("KVATLAS_COMMIT"), ")").to_owned(),
        started_at_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
    });
    if config.epp.scorers.is_empty() {
        return;
    }

    let member = Arc::clone(overview.member.get_or_init(|| {
        let addresses = ScorerAddresses::follow(
            &config.epp.scorers,
            config.access.client_tls(),
            config.access.token_file.clone(),
            stop.clone(),
        );
        Arc::new(Member::start(host_name(), None, Some(addresses)))
    }));

    process.roles.spawn("status", async move {
        let publishing = Box::pin(publish(&overview, &member));
        stop.run_until_cancelled(publishing).await;
        member.leave().await;
    });
}

/// Never returns.
async fn publish(overview: &Overview, member: &Member) {
    let mut tick = interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut pacer = Pacer::default();
    loop {
        tick.tick().await;
        let sections = overview.own_status().await.encode();
        member.set_status(pacer.next(sections, Instant::now()));
    }
}

/// Holds back changes of the [`PACED_SECTIONS`], the longer the larger a section is.
#[derive(Default)]
struct Pacer {
    published: StatusSections,
    /// When each of these sections may change again.
    due_at: [Option<Instant>; PACED_SECTIONS.len()],
}

impl Pacer {
    fn next(&mut self, mut sections: StatusSections, now: Instant) -> StatusSections {
        // Loads are matched to endpoints by their positions.
        let has_new_pools = sections.get(POOLS) != self.published.get(POOLS);

        for (name, due_at) in PACED_SECTIONS.into_iter().zip(&mut self.due_at) {
            let Some(content) = sections.get_mut(name) else {
                continue;
            };
            let is_due = due_at.is_none_or(|due_at| due_at <= now) || has_new_pools;

            match self.published.get(name) {
                Some(published) if published == content => {}
                Some(published) if !is_due => *content = published.clone(),
                _ => {
                    let pause_s = (content.len() / PACED_BYTES_PER_S) as u64;
                    *due_at = Some(now + Duration::from_secs(pause_s));
                }
            }
        }

        self.published.clone_from(&sections);
        sections
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// The seconds in which new loads are published, if they change every second.
    fn sent_at(loads_bytes: usize, pools_change_at: u8) -> Vec<u8> {
        let start = Instant::now();
        let mut pacer = Pacer::default();

        let is_sent = |second: &u8| {
            let pools = vec![u8::from(*second >= pools_change_at)];
            let sections = StatusSections::from([
                (POOLS.to_owned(), Bytes::from(pools)),
                (LOADS.to_owned(), Bytes::from(vec![*second; loads_bytes])),
            ]);
            let now = start + Duration::from_secs((*second).into());
            pacer.next(sections, now)[LOADS][0] == *second
        };
        (0..12).filter(is_sent).collect()
    }

    #[test]
    fn the_loads_of_a_large_pool_are_sent_less_often_but_with_every_change_of_the_pool() {
        assert_eq!(sent_at(400, 99).len(), 12);
        assert_eq!(sent_at(41_000, 99), [0, 5, 10]);
        assert_eq!(sent_at(41_000, 2), [0, 2, 7]);
    }
}
