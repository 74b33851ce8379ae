//! The routing studies, one subcommand each. A study chooses traffic and fleets, and prints a table.

mod autoscaler;
pub(crate) mod clusters;
pub(crate) mod drawn;
pub(crate) mod families;
mod fetching;
pub(crate) mod own_trace;
pub(crate) mod published;
mod rows;
pub(crate) mod scaling;
pub(crate) mod steady;
pub(crate) mod traces;
