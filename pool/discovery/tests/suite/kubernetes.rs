//! Kubernetes discovery against a double of the API server.

mod api_server;
mod deletion_costs;
mod departing;
mod manifests;
mod outages;
mod pods;
mod watching;
mod world;
