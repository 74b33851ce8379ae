//! The metrics of all streams of a server.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use common_openai::RefusedKind;
use common_server::metrics::{Counter, Gauge, Registry};

/// Adds `more` unless the sum would exceed `limit`.
pub(super) fn add_within(gauge: &Gauge, more: u64, limit: u64) -> bool {
    let grown = |now: u64| now.checked_add(more).filter(|grown| *grown <= limit);
    gauge.inner().try_update(Relaxed, Relaxed, grown).is_ok()
}

/// Late and panicked decisions are among the refused too, and streams over the limit are not.
#[derive(Debug)]
pub struct StreamStats {
    pub streams_open: Gauge,
    pub bytes_buffered: Gauge,
    refused: [Counter; RefusedKind::ALL.len()],
    pub streams: Counter,
    pub streams_over_limit: Counter,
    pub routed: Counter,
    pub decisions_late: Counter,
    pub panics: Counter,
    pub abandoned: Counter,
    pub completed: Counter,
    pub cancelled: Counter,
    pub unseen: Counter,
    pub usages: Counter,
    pub subset_entries_ignored: Counter,
    pub violations: Counter,
    pub registry: Arc<Registry>,
}

impl Default for StreamStats {
    fn default() -> Self {
        let mut all = Registry::default();
        Self {
            streams_open: all.declare("kvatlas_epp_streams_open", "Open ext_proc streams"),
            bytes_buffered: all.declare(
                "kvatlas_epp_buffered_bytes",
                "Bytes held for streams: headers, hints, bodies",
            ),
            refused: all.declare_each(
                "kvatlas_epp_refused",
                "Requests rejected, by reason",
                ("reason", RefusedKind::ALL.map(RefusedKind::label)),
            ),
            streams: all.declare("kvatlas_epp_streams", "Accepted ext_proc streams"),
            streams_over_limit: all.declare(
                "kvatlas_epp_streams_over_limit",
                "Streams answered with 503 at once",
            ),
            routed: all.declare("kvatlas_epp_routed", "Requests that got an endpoint"),
            decisions_late: all.declare(
                "kvatlas_epp_decisions_late",
                "Decisions that did not come in time",
            ),
            panics: all.declare("kvatlas_epp_decisions_panicked", "Decisions that panicked"),
            abandoned: all.declare(
                "kvatlas_epp_decisions_abandoned",
                "Decisions that nobody waited for",
            ),
            completed: all.declare(
                "kvatlas_epp_completed",
                "Responses that passed to their last byte",
            ),
            cancelled: all.declare(
                "kvatlas_epp_cancelled",
                "Routed requests that were cancelled before the response ended",
            ),
            unseen: all.declare(
                "kvatlas_epp_unseen",
                "Routed requests whose response the gateway did not pass to the picker",
            ),
            usages: all.declare("kvatlas_epp_usages", "Responses with usage"),
            subset_entries_ignored: all.declare(
                "kvatlas_epp_subset_entries_ignored",
                "Entries of subset hints that could not be read",
            ),
            violations: all.declare(
                "kvatlas_epp_protocol_violations",
                "Streams ended by an ext_proc protocol error, which indicates a misconfigured \
                 gateway",
            ),
            registry: all.into(),
        }
    }
}

impl StreamStats {
    /// Requests refused for this reason.
    #[must_use]
    pub fn refused(&self, kind: RefusedKind) -> &Counter {
        &self.refused[kind as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_counted_by_kind() {
        let stats = StreamStats::default();
        for (position, kind) in RefusedKind::ALL.into_iter().enumerate() {
            stats.refused(kind).inc_by(position as u64 + 1);
        }
        let counts = RefusedKind::ALL.map(|kind| stats.refused(kind).get());
        assert!(counts.into_iter().eq(1..=counts.len() as u64));
    }

    #[test]
    fn bounded_gauge_refuses_an_addition_over_its_limit() {
        let gauge = Gauge::default();
        assert!(add_within(&gauge, 6, 10));
        assert!(!add_within(&gauge, 5, 10));
        assert!(!add_within(&gauge, u64::MAX, 10));
        assert!(add_within(&gauge, 4, 10));
        gauge.dec_by(10);
        assert_eq!(gauge.get(), 0);
    }
}
