//! What the ways to read a peer's sample have in common.

use std::time::Duration;

use proto_api::v1::KeySample;

pub(super) const CHECK_NETWORK: &str =
    "check the peer's address and the network, and run kvatlas doctor in that cluster";

/// A way to one peer's sample of keys.
pub trait SampleSource {
    /// Where the sample is expected, for findings.
    fn location(&self) -> String;

    /// The changes after `position`, or the whole sample. Asks the same process as long as it
    /// answers, because each scorer has its own positions, and the next one after a failure.
    fn read_after(
        &mut self,
        position: u64,
        timeout: Duration,
    ) -> impl Future<Output = Result<KeySample, SampleFailure>> + Send;
}

/// Why a sample was not read, in the terms of a finding.
#[derive(Debug, Clone)]
pub struct SampleFailure {
    pub(super) seen: String,
    pub(super) advice: String,
}

impl SampleFailure {
    pub fn new(seen: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            seen: seen.into(),
            advice: advice.into(),
        }
    }

    pub(super) fn silence() -> Self {
        Self::new("no answer", CHECK_NETWORK)
    }
}
