//! How much work a prompt may cause on the thread that reads it.

use std::sync::{Arc, Weak};
use std::time::Duration;

/// Enough for 256 KiB of new prose.
const BRIEF_TOKENIZING: Duration = Duration::from_millis(5);

/// Takes about as long. For 64 tools and 100 messages, Gemma 4's template needs 110,000, and most need
/// far less.
const BRIEF_FUEL: u64 = 150_000;

/// A body's size does not predict its cost, so each step of reading a prompt checks its budget.
#[derive(Debug, Clone, Default)]
pub enum Budget {
    /// Only the limits of requests and templates apply.
    #[default]
    Unlimited,
    /// A few milliseconds, for a thread that also serves other requests.
    Brief { tokenizing: Duration },
    /// Ends when the caller has left.
    WhileAwaited(Weak<()>),
}

/// The work has stopped. It may succeed with another [`Budget`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the work on the prompt was stopped before its end")]
pub struct OverBudget;

impl Budget {
    pub const BRIEF: Self = Self::Brief {
        tokenizing: BRIEF_TOKENIZING,
    };

    /// A budget that lasts until `caller` is dropped.
    pub fn while_awaited(caller: &Arc<()>) -> Self {
        Self::WhileAwaited(Arc::downgrade(caller))
    }

    /// Call it before a step that takes milliseconds, and cannot be interrupted.
    pub(crate) fn allow_long_step(&self) -> Result<(), OverBudget> {
        match self {
            Self::Brief { .. } => Err(OverBudget),
            _ => self.check_caller(),
        }
    }

    pub(crate) fn check_caller(&self) -> Result<(), OverBudget> {
        match self {
            Self::WhileAwaited(caller) if caller.strong_count() == 0 => Err(OverBudget),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_tokenizing(&self, spent: Duration) -> Result<(), OverBudget> {
        match self {
            Self::Brief { tokenizing } if spent >= *tokenizing => Err(OverBudget),
            _ => Ok(()),
        }
    }

    /// A template's loops cannot be interrupted, so a brief budget limits their fuel.
    pub(crate) fn fuel(&self) -> u64 {
        match self {
            Self::Brief { .. } => BRIEF_FUEL,
            Self::Unlimited | Self::WhileAwaited(_) => u64::MAX,
        }
    }
}
