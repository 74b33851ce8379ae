//! What a node keeps on disk: openraft's own suite, restarts, kills, damage, and
//! a disk that is full.
//!
//! These tests find each of the following when it is built in: an acknowledgement before the write,
//! a missing flush, the head written before the pieces, a snapshot written over the current one,
//! and a marker that is not compared (sled then returns a shorter log without an error).

mod child;
mod damage;
mod full;
mod interrupted;
mod kill;
mod kill_midway;
mod machine;
pub(crate) mod make;
#[cfg(target_os = "linux")]
mod memory;
mod restart;
mod snapshot;
mod space;
mod suite;
