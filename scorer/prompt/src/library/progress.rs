//! Detects that the loading of a model's tokenizer is stuck and not merely slow, so that callers
//! stop waiting for it.

use std::time::{Duration, Instant};

/// Longer than the wait for the hub after which a cached copy is used.
const HUB_SILENCE_MAX: Duration = Duration::from_secs(6);

/// A load that takes longer has stalled, as with a hub that trickles or a volume that hangs.
pub const LOAD_MAX: Duration = Duration::from_secs(60);

/// A load that is under way.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoadProgress {
    pub(super) began: Instant,
    /// When the hub was asked or last sent something. `None` unless the load waits for the hub.
    pub(super) hub_heard_at: Option<Instant>,
}

/// Why nobody should wait for a load. The load goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoadStallReason {
    #[error(
        "the tokenizer is not loaded, because the hub has sent nothing for over {} s; check \
         HF_ENDPOINT and HTTPS_PROXY, or name a directory in models[].source",
        HUB_SILENCE_MAX.as_secs()
    )]
    HubIsSilent,
    #[error(
        "the tokenizer has been loading for over {} s; check the volume or the hub that \
         models[].source names",
        LOAD_MAX.as_secs()
    )]
    TooSlow,
}

impl LoadProgress {
    pub(super) fn stall(self, now: Instant) -> Option<LoadStallReason> {
        if self
            .hub_heard_at
            .is_some_and(|heard_at| now > heard_at + HUB_SILENCE_MAX)
        {
            return Some(LoadStallReason::HubIsSilent);
        }
        (now > self.began + LOAD_MAX).then_some(LoadStallReason::TooSlow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_load_counts_as_stalled_on_hub_silence_or_after_a_minute() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);

        for (hub_heard_s, now_s, expected) in [
            (None, 30, None),
            (Some(28), 30, None),
            (Some(0), 7, Some(LoadStallReason::HubIsSilent)),
            (Some(60), 61, Some(LoadStallReason::TooSlow)),
            (None, 61, Some(LoadStallReason::TooSlow)),
        ] {
            let progress = LoadProgress {
                began,
                hub_heard_at: hub_heard_s.map(at),
            };
            assert_eq!(
                progress.stall(at(now_s)),
                expected,
                "{hub_heard_s:?}, {now_s}"
            );
        }
    }
}
