//! The binary as users run it: real processes, real sockets, clients that were
//! not written here.

mod access;
mod browser;
mod chart;
mod chart_callers;
mod clients;
mod commands;
mod dashboard;
mod demo;
mod engine_tls;
mod epp;
mod failing_calls;
mod gateway;
mod guard;
mod hybrid;
mod kubeconfig;
mod layouts;
mod log;
mod metrics;
mod openapi;
mod peers;
mod pick;
mod pickers;
mod pool;
#[cfg(target_os = "linux")]
mod pre_stop;
mod programs;
mod publisher;
mod reload;
mod replicated;
mod requesters;
mod rollout;
mod served_name;
#[cfg(target_os = "linux")]
mod shortages;
#[cfg(target_os = "linux")]
mod strangers;
mod tiers;
mod traces;
mod typed;
mod weights;
