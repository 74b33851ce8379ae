//! The seams over real loopback connections.

mod appends;
mod back_pressure;
mod batch;
mod catching_up;
mod conformance;
mod delays;
mod drains;
mod failover;
mod flood;
mod hostile;
mod learning;
mod leases;
mod never_back;
mod node;
mod proxy;
mod reader;
mod slow;
mod writers;
mod wrong_nodes;
