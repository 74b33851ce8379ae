//! The embedded store, in memory, on disk and over gRPC.

mod disk;
mod embedded;
mod grpc;
mod watched_state;
