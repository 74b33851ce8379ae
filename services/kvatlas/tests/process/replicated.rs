//! Roles in processes of their own, on a store that outlives them.

mod cluster;
mod described;
mod drains;
mod findings;
mod healing;
mod membership;
mod mistakes;
mod one_view;
mod redis;
pub(crate) mod role;
mod rolling;
mod scoring;
pub(crate) mod tls;
