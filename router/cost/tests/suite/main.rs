//! The cost function and the ledger, through the public interface.

mod accounting;
mod demand;
mod ledger;
mod properties;
mod queues;
mod rules;
