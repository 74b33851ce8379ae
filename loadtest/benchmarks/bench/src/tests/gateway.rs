//! The acceptance of the endpoint picker behind a real Envoy, short form. Every
//! test has an Envoy, a picker and engines of its own.

mod agent;
mod agents;
mod bench;
mod by_cache;
mod clusters;
mod conversations;
mod engine_states;
mod fallbacks;
mod flow_control;
mod plain;
mod process;
mod refusals;
mod requests;
mod responses;
mod rewriting;
mod roles;
mod rounds;
mod savings;
mod short_turns;
mod subsets;
