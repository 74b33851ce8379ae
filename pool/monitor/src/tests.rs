//! Tests of the monitor against real HTTP servers, both well-behaved and hostile.

mod abilities;
mod connections;
mod engine;
mod findings;
mod health;
mod hostile;
mod layouts;
mod nodes;
mod pace;
mod paths;
mod polls;
mod pools;
mod rank_count;
mod reach;
mod recordings;
mod relist;
mod served_name;
mod sharing;
mod texts;
mod transient;
mod waking;
