//! The state against its rules, a naive model, and a simulated fleet.

mod bounds;
mod chains;
mod changes;
mod configure;
mod drains;
mod images;
mod learning;
mod naive;
mod naive_blocks;
mod naive_routes;
mod order;
mod random_commands;
mod routes;
mod shares;
mod simulation;
mod snapshots;
mod support;
mod view;
