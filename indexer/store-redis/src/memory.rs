//! Reports a Redis that is short of memory or may evict keys, and makes room in one that is full.
//!
//! The [budget](crate::budget) does not hold if `maxmemory` was lowered, or if other data shares the
//! server. Only a checkpoint can then shorten the stream, so the scripts
//! that lead to one also write beyond `maxmemory`. Appends never do.
//!
//! Redis checks its memory only until a script's first write, and a deletion always passes
//! (`scriptVerifyOOM` in Redis 7.0). So those scripts begin with a deletion.

use std::sync::LazyLock;
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use indexer_store::WARNING_PERCENT;
use redis::Script;
use tokio::time::Instant;

use crate::error::LinkError;
use crate::link::{MasterLink, ServerInfo, ServerMemory};
use crate::stored::RedisKeyNames;

static MAKE_ROOM: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/make_room.lua")));

/// The usage falls with each checkpoint, so a warning lasts this long after a peak.
const PEAK_SHOWN: Duration = Duration::from_secs(300);

/// Redis rejects a batch a little below its limit, because the request itself takes memory.
const FULL_PERCENT: u64 = 97;

/// Drops the entries that only slow readers need, and asks for a checkpoint.
pub(crate) async fn make_room(link: &MasterLink, keys: &RedisKeyNames) -> Result<(), LinkError> {
    let mut invocation = MAKE_ROOM.prepare_invoke();
    invocation.key(keys.meta()).key(keys.stream());
    link.script(&mut invocation).await.map(drop)
}

#[derive(Default)]
pub(crate) struct MemoryWarningReporter {
    reporter: FindingReporter,
    /// The latest usage that called for a warning, and its time.
    peak: Option<(ServerMemory, Instant)>,
}

impl MemoryWarningReporter {
    pub(crate) fn report(&mut self, server: &ServerInfo, prefix: &str) {
        let usage = server
            .memory
            .and_then(|memory| self.finding(memory, prefix));
        let policy = server.eviction_policy.as_deref();
        let eviction = policy.map(|policy| eviction_finding(policy, prefix));
        self.reporter
            .set(usage.into_iter().chain(eviction).collect());
    }

    fn finding(&mut self, memory: ServerMemory, prefix: &str) -> Option<Finding> {
        if memory.used_bytes >= memory.max_bytes / 100 * WARNING_PERCENT {
            self.peak = Some((memory, Instant::now()));
        }
        let (peak, seen_at) = self.peak?;
        if seen_at.elapsed() >= PEAK_SHOWN || peak.max_bytes != memory.max_bytes {
            return None;
        }

        let (level, kind, condition) = if memory.used_bytes >= memory.max_bytes / 100 * FULL_PERCENT
        {
            (Level::Error, FindingKind::RedisFull, "is full")
        } else {
            (
                Level::Warning,
                FindingKind::RedisNearlyFull,
                "is short of memory",
            )
        };
        Some(Finding {
            level,
            kind,
            subject: "memory of Redis".to_owned(),
            seen: format!(
                "the Redis with the prefix {prefix} {condition}: it has used {} MiB, and maxmemory is {} MiB",
                peak.used_bytes >> 20,
                peak.max_bytes >> 20
            ),
            expected: format!("less than {WARNING_PERCENT} % of maxmemory in use"),
            fix: "raise Redis's maxmemory, or move other data to another server".to_owned(),
        })
    }
}

fn eviction_finding(policy: &str, prefix: &str) -> Finding {
    let risk = if policy.starts_with("volatile-") {
        "a checkpoint then evicts other data that has a TTL"
    } else {
        "that can destroy the index"
    };

    Finding {
        level: Level::Warning,
        kind: FindingKind::RedisEviction,
        subject: "eviction policy of Redis".to_owned(),
        seen: format!(
            "the Redis with the prefix {prefix} has maxmemory-policy {policy}, so it evicts keys when it is full; {risk}"
        ),
        expected: "maxmemory-policy noeviction".to_owned(),
        fix:
            "set maxmemory-policy noeviction on the server, or in the managed service's parameters"
                .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn redis_memory_finding_comes_before_the_limit_and_ends_when_it_is_raised() {
        let mut findings = MemoryWarningReporter::default();

        for (used_bytes, max_bytes, expected) in [
            (79, 100, None),
            (80, 100, Some(Level::Warning)),
            (101, 100, Some(Level::Error)),
            (40, 100, Some(Level::Warning)),
            (40, 200, None),
        ] {
            let memory = ServerMemory {
                used_bytes,
                max_bytes,
            };
            let level = findings.finding(memory, "test").map(|found| found.level);
            assert_eq!(level, expected, "{memory:?}");
        }
    }
}
