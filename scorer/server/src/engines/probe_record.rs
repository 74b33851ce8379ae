//! What the probes of an engine have found, and when.

use tokio::time::Instant;

use super::template::ChatTemplateFingerprint;

/// The probes of one model at one run of an engine.
#[derive(Debug, Default)]
pub(crate) struct ProbeRecord {
    /// Until the first answer, that of the engine's previous run.
    pub(crate) result: Option<ProbeResult>,
    pub(crate) ended_at: Option<Instant>,
    /// Series of probes in a row without an answer.
    pub(crate) failures: u32,
    /// Whether the scorer had the model's tokenizer in the last series.
    pub(crate) had_tokenizer: bool,
    pub(crate) is_running: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeResult {
    pub(crate) template: ChatTemplateFingerprint,
    /// The first probe that differs, as the text of a finding.
    pub(crate) difference: Option<String>,
}

impl ProbeRecord {
    pub(crate) fn is_answered(&self) -> bool {
        self.ended_at.is_some() && self.failures == 0
    }

    pub(crate) fn make_due(&mut self) {
        self.ended_at = None;
    }
}
