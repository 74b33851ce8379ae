//! Endpoints from flags, manifests and Kubernetes.

mod control;
mod deploy;
mod examples;
mod kubernetes;
mod manifests;
