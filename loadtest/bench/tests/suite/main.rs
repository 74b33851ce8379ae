//! Short forms of the benchmarks, the routing studies and the gateway suite.

mod benchmarks;
mod gateway;
