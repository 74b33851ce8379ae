//! Roles in processes of their own, on a store that outlives them.

mod cluster;
mod departures;
mod described;
mod drains;
mod findings;
mod learning;
mod membership;
mod mistakes;
mod one_view;
mod redis;
mod reports;
mod rolling;
mod scoring;
mod tls;
