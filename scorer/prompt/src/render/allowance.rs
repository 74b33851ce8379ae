//! What rendering one chat may cost, and the places where a rendering notices that it must stop.

use std::io;
use std::sync::Arc;

use minijinja::value::{Object, ObjectRepr};
use minijinja::{Error, State};

use super::error::{RenderError, invalid};
use crate::budget::Budget;
use crate::long_texts;

/// The variable with the allowance, for filters and functions. No template can spell its name.
pub(super) const VARIABLE: &str = "render allowance";

/// Applies within the template's own limits.
#[derive(Debug, Clone)]
pub(crate) struct RenderAllowance {
    pub(crate) budget: Budget,
    pub(crate) output_bytes: usize,
}

impl RenderAllowance {
    /// `None` while a template is only probed.
    pub(super) fn of(state: &State) -> Option<Arc<Self>> {
        state.lookup(VARIABLE)?.downcast_object()
    }
}

impl Object for RenderAllowance {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }
}

/// For loops that work long without writing any output.
pub(super) fn check_caller(state: &State) -> Result<(), Error> {
    let checked = RenderAllowance::of(state).map(|allowance| allowance.budget.check_caller());
    let stop = |error| invalid("the caller has left").with_source(RenderError::from(error));
    checked.unwrap_or(Ok(())).map_err(stop)
}

pub(super) struct BoundedOutput<'a> {
    bytes: Vec<u8>,
    allowance: &'a RenderAllowance,
    /// Why a write was refused.
    refusal: Option<RenderError>,
}

impl<'a> BoundedOutput<'a> {
    /// Reserves `expected` bytes, because growing a long text copies it.
    pub(super) fn new(allowance: &'a RenderAllowance, expected: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(expected.min(allowance.output_bytes)),
            allowance,
            refusal: None,
        }
    }

    pub(super) fn into_text(self) -> Result<String, RenderError> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }

        // Templates write text only; bytes cannot come in through JSON.
        String::from_utf8(self.bytes).map_err(|_| RenderError::Failed {
            line: 0,
            reason: "the output is not UTF-8".to_owned(),
        })
    }

    fn allow(&self, further_bytes: usize) -> Result<(), RenderError> {
        self.allowance.budget.check_caller()?;
        let bytes = self.bytes.len() + further_bytes;
        RenderError::check_length(bytes, self.allowance.output_bytes)
    }
}

impl io::Write for BoundedOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Err(refusal) = self.allow(bytes.len()) {
            self.refusal = Some(refusal);
            return Err(io::Error::other("the output is refused"));
        }
        long_texts::append(&mut self.bytes, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
