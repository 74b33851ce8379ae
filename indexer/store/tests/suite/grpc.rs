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
mod learning;
mod hostile;
mod leases;
mod never_back;
mod node;
mod proxy;
mod reader;
mod slow;
mod writers;
mod wrong_nodes;
