//! The embedded store's directory: restarts, crashes, damage, compaction.

mod configuration;
mod crash;
mod damage;
mod full;
mod golden;
mod interrupted;
mod restart;
pub(crate) mod support;
