//! The messages, their checks and their bytes on the wire.

mod answers;
mod batches;
mod requests;
mod routes;
mod weighted_tokens;
mod wire;
