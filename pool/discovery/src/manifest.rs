//! Strict parsing of Kubernetes manifests.
//!
//! ```text
//!  YAML or JSON text ──documents──▶ Value ┐
//!  objects of an API server ──────▶ Value ┴─▶ Resource ──▶ Rules, endpoints ──▶ PoolView
//!                                          each with every error it has
//! ```
//!
//! An unknown or unsupported field is a [`ManifestError`] that names the field, the problem and the
//! accepted values. Nothing is ignored silently. Unknown fields in objects from an API server are
//! logged instead, because the server may be newer.

mod document;
mod endpoints;
mod error;
mod groups;
#[cfg(test)]
mod hostile;
mod name;
mod node;
mod picker_config;
mod pool;
mod references;
mod resolve;
mod resource;
mod routing;

pub(crate) use document::{Document, documents};
pub(crate) use endpoints::{DELETION_COST, Readiness, ResolvedEndpoint};
pub use error::{ManifestError, ManifestErrors, ManifestOrigin};
pub(crate) use groups::{add_workers, selector_of_sets};
pub(crate) use name::ResourceName;
pub use picker_config::{PickerConfig, PickerConfigError};
pub use pool::PoolGroup;
pub(crate) use pool::{InferencePool, PoolNameFilter};
pub(crate) use resolve::{PoolRoutingRules, ResolvedPool, endpoints_of, resolve, rules_of};
pub(crate) use resource::{Kind, ParsedDocument, Resource, Spec, is_about_routing, read_object};
