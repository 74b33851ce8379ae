//! What all servers share, through the public interface.

mod admin;
mod config;
mod drain;
mod failed_calls;
mod listener;
mod revocation;
mod slow_clients;
mod token_reviews;
