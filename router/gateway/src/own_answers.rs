//! The responses that the gateway writes itself.

pub(crate) mod administration;
