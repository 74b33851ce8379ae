//! The roles, as far as they decide which settings are needed.

use clap::ValueEnum;

/// A way to run the binary. Each needs other settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Everything in one process.
    Standalone,
    /// Events in.
    Ingestor,
    Store,
    /// Queries answered.
    Scorer,
    /// Requests routed.
    Epp,
    /// Requests routed and passed on, with everything inside or beside a scorer.
    Gateway,
}

impl Role {
    /// The subcommand that runs it.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Whether the role includes a scorer.
    pub fn scores(self) -> bool {
        matches!(self, Self::Standalone | Self::Scorer | Self::Gateway)
    }

    /// Whether the role includes an ingestor.
    pub fn ingests(self) -> bool {
        matches!(self, Self::Standalone | Self::Ingestor | Self::Gateway)
    }
}
