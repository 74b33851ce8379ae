//! What all servers share, through the public interface.

mod admin;
mod config;
mod drain;
mod revocation;
mod slow_clients;
