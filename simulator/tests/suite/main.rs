//! The simulated engine: by itself, and from outside over real sockets.

mod client;
mod disaggregation;
mod events;
mod faults;
mod openai;
mod ranks;
mod recordings;
mod scheduler;
mod states;
mod streams;
mod tiers;
mod virtual_time;
