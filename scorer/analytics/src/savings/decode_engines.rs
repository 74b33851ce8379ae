//! The engines that get their prompts' blocks by KV transfer, and so compute none.

use std::time::{Duration, Instant};

use hashbrown::{HashMap, HashSet};
use proto_api::host_and_port;

/// Nothing says that a reported engine has gone, so it is forgotten this long after its last report.
const REPORTED_TTL: Duration = Duration::from_secs(60 * 60);
const REPORTED_MAX: usize = 1 << 16;

const PURGE_INTERVAL: Duration = Duration::from_secs(60);

/// Has addresses with and without their ports, because topics may have either form.
#[derive(Debug, Default)]
pub(super) struct DecodeEngines {
    /// The pool's engines that say that they only decode.
    described: HashSet<String>,
    /// When a picker last reported each engine as the decode engine of a request.
    reported: HashMap<String, Instant>,
    purged_at: Option<Instant>,
}

impl DecodeEngines {
    /// Takes the address of each engine of the pool, and whether that engine only decodes.
    pub(super) fn describe(&mut self, pool: &[(String, bool)]) {
        self.described.clear();
        for (address, only_decodes) in pool {
            for name in names(address) {
                if *only_decodes {
                    self.described.insert(name.to_owned());
                } else {
                    self.described.remove(name);
                    self.reported.remove(name);
                }
            }
        }
    }

    pub(super) fn report(&mut self, address: &str, now: Instant) {
        self.purge_if_due(now);

        for name in names(address) {
            if let Some(reported_at) = self.reported.get_mut(name) {
                *reported_at = now;
            } else if self.reported.len() < REPORTED_MAX {
                self.reported.insert(name.to_owned(), now);
            }
        }
    }

    pub(super) fn contains(&self, name: &str, now: Instant) -> bool {
        let reported_at = self.reported.get(name);
        self.described.contains(name) || reported_at.is_some_and(|last| now - *last < REPORTED_TTL)
    }

    fn purge_if_due(&mut self, now: Instant) {
        if self
            .purged_at
            .is_none_or(|last| now - last >= PURGE_INTERVAL)
        {
            self.reported.retain(|_, last| now - *last < REPORTED_TTL);
            self.purged_at = Some(now);
        }
    }
}

fn names(address: &str) -> [&str; 2] {
    [address, host_and_port(address).0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn described_decode_engine_stays_until_it_leaves_the_pool() {
        let mut engines = DecodeEngines::default();
        let later = Instant::now() + 2 * REPORTED_TTL;
        engines.describe(&[("10.0.0.1:80".to_owned(), true)]);
        assert!(engines.contains("10.0.0.1:80", later));
        assert!(engines.contains("10.0.0.1", later));

        engines.describe(&[("10.0.0.2:80".to_owned(), false)]);
        assert!(engines.described.is_empty());
    }

    #[test]
    fn reported_decode_engine_expires_when_its_reports_stop() {
        let mut engines = DecodeEngines::default();
        let began = Instant::now();
        engines.report("10.0.0.1:80", began);
        engines.report("10.0.0.2:80", began);
        engines.report("10.0.0.2:80", began + REPORTED_TTL / 2);
        engines.describe(&[]);

        let later = began + REPORTED_TTL;
        assert!(!engines.contains("10.0.0.1:80", later));
        assert!(engines.contains("10.0.0.2:80", later));
        engines.report("10.0.0.2:80", later);
        assert_eq!(engines.reported.len(), 2);

        engines.describe(&[("10.0.0.2:80".to_owned(), false)]);
        assert!(!engines.contains("10.0.0.2", later));
    }
}
