//! Tests of the event decoder, with real engines' messages and with malformed ones.

mod collect;
mod differential;
mod errors;
mod fabric;
mod forms;
mod frames;
mod hostile;
mod noise;
mod recordings;
mod reference;
mod reuse;
mod sglang;
mod topics;
mod vllm;
