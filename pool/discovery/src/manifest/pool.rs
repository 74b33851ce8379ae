//! `InferencePool`, of both groups.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::quoted;
use super::name::ResourceName;
use super::node::{ManifestFields, ManifestNode};
use crate::view::{EstimatedRoutingParameters, Strategy};

/// Chooses how endpoints are picked where no policy does.
const STRATEGY_ANNOTATION: &str = "inference.networking.x-k8s.io/routing-strategy";
/// GIE's limit on the ports of a pool.
const PORTS_MAX: usize = 8;

/// The API group of an InferencePool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PoolGroup {
    /// In version `v1`.
    #[serde(rename = "inference.networking.k8s.io")]
    Stable,
    /// In version `v1alpha2`.
    #[serde(rename = "inference.networking.x-k8s.io")]
    Experimental,
}

impl PoolGroup {
    /// Both, the preferred one first.
    pub const ALL: [Self; 2] = [Self::Stable, Self::Experimental];

    /// The group as manifests and `--pool-group` name it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stable => "inference.networking.k8s.io",
            Self::Experimental => "inference.networking.x-k8s.io",
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct InferencePool {
    pub(crate) name: ResourceName,
    pub(crate) group: PoolGroup,
    /// The pool's own, by which objectives select it.
    pub(crate) labels: BTreeMap<String, String>,
    /// A pod must have all these labels. Never empty.
    pub(crate) selector: BTreeMap<String, String>,
    /// Never empty.
    pub(crate) ports: Vec<u16>,
    /// The strategy from the pool's annotation.
    pub(crate) strategy: Option<Strategy>,
}

impl InferencePool {
    pub(super) fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        let has = |(key, value): (&String, &String)| labels.get(key) == Some(value);
        self.selector.iter().all(has)
    }
}

/// Selects an InferencePool. `None` matches anything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PoolNameFilter {
    pub(crate) name: Option<String>,
    pub(crate) namespace: Option<String>,
}

impl PoolNameFilter {
    pub(super) fn matches(&self, pool: &ResourceName) -> bool {
        self.name.as_ref().is_none_or(|name| *name == pool.name)
            && self
                .namespace
                .as_ref()
                .is_none_or(|namespace| *namespace == pool.namespace)
    }
}

pub(super) fn inference_pool(
    group: PoolGroup,
    name: ResourceName,
    metadata: &mut ManifestFields<'_>,
    spec: &mut ManifestFields<'_>,
) -> InferencePool {
    let (selector, ports) = match group {
        PoolGroup::Stable => {
            // Only the gateway uses this. Load is scraped over HTTP/1.1 with either protocol.
            let protocol = spec.optional("appProtocol");
            protocol.one_of(&["http", "kubernetes.io/h2c"]);
            spec.optional("endpointPickerRef").fields(|picker| {
                check_picker(picker);
                let port = picker.optional("port");
                port.fields(|port| port.required("number").port());
            });

            let selector = spec
                .required("selector")
                .fields(|selector| labels(&selector.required("matchLabels")));
            (selector, ports(&spec.required("targetPorts")))
        }
        PoolGroup::Experimental => {
            spec.optional("extensionRef").fields(|picker| {
                check_picker(picker);
                picker.optional("portNumber").port();
            });

            let port = spec.required("targetPortNumber").port();
            (labels(&spec.required("selector")), vec![port])
        }
    };

    InferencePool {
        name,
        group,
        labels: metadata.optional("labels").labels(),
        selector,
        ports,
        strategy: annotated_strategy(&metadata.optional("annotations")),
    }
}

/// Validates the reference to the picker. Only the gateway uses it.
fn check_picker(picker: &mut ManifestFields<'_>) {
    for name in ["group", "kind"] {
        let field = picker.optional(name);
        if field.value().is_some_and(|value| value != "") {
            field.text();
        }
    }
    picker.required("name").text();
    let mode = picker.optional("failureMode");
    mode.one_of(&["FailOpen", "FailClose"]);
}

fn labels(node: &ManifestNode<'_>) -> BTreeMap<String, String> {
    if matches!(node.value(), Some(Value::Object(labels)) if labels.is_empty()) {
        node.wrong("empty: it would select every pod of the namespace; accepted: labels");
    }
    node.labels()
}

fn ports(node: &ManifestNode<'_>) -> Vec<u16> {
    if matches!(node.value(), Some(Value::Array(ports)) if ports.is_empty()) {
        node.wrong(format!("no ports; accepted: 1 to {PORTS_MAX}"));
    }

    let mut ports = Vec::new();
    for item in node.items(PORTS_MAX) {
        let number = item.fields(|port| port.required("number"));
        let port = number.port();
        if number.value().is_some() && ports.contains(&port) {
            number.wrong(format!("{port} comes twice"));
        }
        ports.push(port);
    }
    ports
}

fn annotated_strategy(annotations: &ManifestNode<'_>) -> Option<Strategy> {
    let value = annotations.value()?.get(STRATEGY_ANNOTATION)?;
    match value.as_str() {
        Some("DEFAULT") => Some(Strategy::LoadOnly),
        Some("PREFIX_CACHE") => Some(Strategy::Estimated(EstimatedRoutingParameters::default())),
        _ => {
            let seen = quoted(&value.to_string());
            annotations.wrong(format!(
                "{STRATEGY_ANNOTATION} is {seen}; accepted: PREFIX_CACHE, DEFAULT"
            ));
            None
        }
    }
}
