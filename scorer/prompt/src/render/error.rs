//! Errors of compiling and rendering templates.

use std::borrow::Cow;

use minijinja::ErrorKind;

use crate::budget::OverBudget;

/// A template's source cannot be compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("chat template, line {line}: {reason}")]
pub struct TemplateCompileError {
    /// Line of the error, from 1; 0 if unknown.
    pub line: usize,
    /// What the compiler saw.
    pub reason: String,
}

impl TemplateCompileError {
    pub(super) fn new(error: &minijinja::Error) -> Self {
        Self {
            line: error.line().unwrap_or(0),
            reason: describe(error),
        }
    }
}

/// A template could not be rendered for a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    #[error("the chat template rejects the conversation: {message}")]
    Refused { message: String },
    #[error(
        "the chat template needs more than its limit of {limit} steps; shorten the conversation, or send its token IDs"
    )]
    OutOfFuel { limit: u64 },
    #[error(
        "the rendered prompt exceeds {limit} bytes, which is the limit for a body of this size; \
         send its token IDs, or ask for estimates"
    )]
    TooLong { limit: usize },
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
    #[error("continue_final_message cannot be followed: {reason}")]
    NothingToContinue { reason: &'static str },
    #[error("chat template, line {line}: {reason}")]
    Failed { line: usize, reason: String },
}

/// The error of a filter, method or function that refuses its arguments.
pub(super) fn invalid(reason: impl Into<Cow<'static, str>>) -> minijinja::Error {
    minijinja::Error::new(ErrorKind::InvalidOperation, reason)
}

/// The cause that `raise_exception` leaves in the error chain.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct TemplateException(pub(super) String);

impl RenderError {
    pub(crate) fn check_length(bytes: usize, limit: usize) -> Result<(), Self> {
        if bytes > limit {
            return Err(Self::TooLong { limit });
        }
        Ok(())
    }

    pub(super) fn from_jinja(error: &minijinja::Error, fuel: u64) -> Self {
        let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
        while let Some(current) = cause {
            if let Some(TemplateException(message)) = current.downcast_ref() {
                return Self::Refused {
                    message: message.clone(),
                };
            }
            if let Some(own) = current.downcast_ref::<Self>() {
                return own.clone();
            }
            if is_out_of_fuel(current) {
                return Self::OutOfFuel { limit: fuel };
            }
            cause = current.source();
        }

        Self::Failed {
            line: error.line().unwrap_or(0),
            reason: describe(error),
        }
    }
}

fn is_out_of_fuel(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<minijinja::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::OutOfFuel)
}

fn describe(error: &minijinja::Error) -> String {
    match error.detail() {
        Some(detail) => format!("{}: {detail}", error.kind()),
        None => error.kind().to_string(),
    }
}
