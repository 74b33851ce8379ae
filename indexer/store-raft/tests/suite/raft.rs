//! Nodes of a Raft store on loopback: real servers, real disks.

mod addresses;
mod batches;
mod conformance;
mod directories;
mod failover;
mod forged;
mod handover;
mod membership;
mod memory;
mod net;
mod older_formats;
mod partition;
mod recovery;
mod snapshot;
mod support;
