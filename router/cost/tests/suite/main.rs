//! The cost function and the ledger, through the public interface.

mod accounting;
mod capacity;
mod demand;
mod hybrid;
mod ledger;
mod properties;
mod queues;
mod rules;
