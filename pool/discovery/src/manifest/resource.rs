//! Determines a manifest's kind and reads it.

use std::cell::RefCell;
use std::fmt;

use serde_json::Value;

use super::endpoints::{ManifestEngine, endpoint_list, pod};
use super::error::{ManifestError, ManifestOrigin, quoted};
use super::name::ResourceName;
use super::node::{DocumentErrors, ManifestFields, ManifestNode};
use super::pool::{InferencePool, PoolGroup, inference_pool};
use super::references::PoolReferences;
use super::routing::{RewriteRule, model_rule, rewrite_rules, traffic_policy};
use crate::view::{ModelRoutingRule, Strategy};

/// The deepest nesting of `List` objects.
const LIST_DEPTH_MAX: usize = 4;
const LIST_ITEMS_MAX: usize = 20_000;

/// A valid manifest of a kind that the picker uses.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Resource {
    pub(crate) kind: Kind,
    pub(crate) name: ResourceName,
    pub(crate) origin: ManifestOrigin,
    /// The pools that the resource names.
    pub(crate) pool: Option<PoolReferences>,
    pub(crate) spec: Spec,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Spec {
    Pool(InferencePool),
    Policy(Strategy),
    /// The model's name and its rule.
    Model(String, ModelRoutingRule),
    /// Older rewrites take precedence.
    Rewrite {
        /// As RFC 3339, in UTC; empty in files.
        created: String,
        rules: Vec<RewriteRule>,
    },
    /// A priority. Requests below 0 may be shed.
    Objective(i32),
    Endpoints(Vec<ManifestEngine>),
    Pod(Option<ManifestEngine>),
}

impl Resource {
    /// Whether the resource belongs to `pool`. Without a `poolRef` it belongs to any pool of its
    /// namespace.
    pub(super) fn refers_to(&self, pool: &InferencePool) -> bool {
        let named = self.pool.as_ref();
        self.name.namespace == pool.name.namespace
            && named.is_none_or(|named| named.refers_to(pool))
    }

    pub(super) fn error(&self, path: impl Into<String>, reason: String) -> ManifestError {
        ManifestError {
            origin: self.origin.clone(),
            path: path.into(),
            reason,
        }
    }
}

/// The kinds that are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Kind {
    Pool(PoolGroup),
    Policy,
    Model,
    Rewrite(RoutingApiGroup),
    Objective(RoutingApiGroup),
    Endpoints,
    Pod,
    /// The pods of the LeaderWorkerSets in a pool, which its selector may leave out. They are watched
    /// apart, and read as [`Kind::Pod`].
    GroupPod,
}

/// The API group of InferenceObjective and InferenceModelRewrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum RoutingApiGroup {
    /// `llm-d.ai`, since llm-d-router 0.9. Takes precedence over the other group.
    LlmD,
    /// The same objectives in version `v1`.
    LlmDV1,
    /// `inference.networking.x-k8s.io`, up to release 1.5 of the Gateway API Inference
    /// Extension.
    Experimental,
}

const OWN_GROUP: &str = "kvatlas";
/// Groups whose kinds may change how requests are routed.
const ROUTING_GROUPS: [&str; 4] = [
    "inference.networking.k8s.io",
    EXPERIMENTAL_GROUP,
    "llm-d.ai",
    OWN_GROUP,
];
/// Newer releases moved this group's kinds to other groups, or removed them.
const EXPERIMENTAL_GROUP: &str = "inference.networking.x-k8s.io";

/// Whether an `apiVersion` is of a group whose kinds may change how requests are routed.
pub(crate) fn is_about_routing(version: &str) -> bool {
    let group = version.split('/').next().unwrap_or_default();
    ROUTING_GROUPS.contains(&group)
}

impl Kind {
    pub(crate) const ALL: [Self; 11] = [
        Self::Pool(PoolGroup::Stable),
        Self::Pool(PoolGroup::Experimental),
        Self::Policy,
        Self::Model,
        Self::Rewrite(RoutingApiGroup::LlmD),
        Self::Rewrite(RoutingApiGroup::Experimental),
        Self::Objective(RoutingApiGroup::LlmD),
        Self::Objective(RoutingApiGroup::LlmDV1),
        Self::Objective(RoutingApiGroup::Experimental),
        Self::Endpoints,
        Self::Pod,
    ];

    /// Its name, its plural, and its `apiVersion`.
    fn described(self) -> (&'static str, &'static str, &'static str) {
        let experimental = "inference.networking.x-k8s.io/v1alpha2";
        let of_router = |group| match group {
            RoutingApiGroup::LlmD => "llm-d.ai/v1alpha2",
            RoutingApiGroup::LlmDV1 => "llm-d.ai/v1",
            RoutingApiGroup::Experimental => experimental,
        };

        match self {
            Self::Pool(PoolGroup::Stable) => (
                "InferencePool",
                "inferencepools",
                "inference.networking.k8s.io/v1",
            ),
            Self::Pool(PoolGroup::Experimental) => {
                ("InferencePool", "inferencepools", experimental)
            }
            Self::Policy => (
                "InferenceTrafficPolicy",
                "inferencetrafficpolicies",
                "inferenceextension.alibabacloud.com/v1alpha1",
            ),
            Self::Model => ("InferenceModel", "inferencemodels", experimental),
            Self::Rewrite(group) => (
                "InferenceModelRewrite",
                "inferencemodelrewrites",
                of_router(group),
            ),
            Self::Objective(group) => (
                "InferenceObjective",
                "inferenceobjectives",
                of_router(group),
            ),
            Self::Endpoints => ("KVAtlasEndpoints", "kvatlasendpoints", "kvatlas/v1"),
            Self::Pod | Self::GroupPod => ("Pod", "pods", "v1"),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.described().0
    }

    pub(crate) fn plural(self) -> &'static str {
        self.described().1
    }

    pub(crate) fn api_version(self) -> &'static str {
        self.described().2
    }

    /// Empty for the core group.
    pub(crate) fn group(self) -> &'static str {
        let version = self.api_version().split_once('/');
        version.map_or("", |(group, _)| group)
    }

    /// Newer releases have the kind in another group, or not at all.
    pub(crate) fn is_superseded(self) -> bool {
        self.group() == EXPERIMENTAL_GROUP
    }

    /// Whether the list of endpoints depends on this kind.
    pub(crate) fn decides_endpoints(self) -> bool {
        matches!(self, Self::Pool(_) | Self::Pod)
    }

    /// `None` for a kind that the picker does not use.
    fn of(version: &str, kind: &str) -> Result<Option<Self>, String> {
        let named: Vec<Self> = Self::ALL
            .into_iter()
            .filter(|known| known.name() == kind)
            .collect();
        if let Some(found) = named.iter().find(|known| known.api_version() == version) {
            return Ok(Some(*found));
        }

        // Other API groups may have a kind `Pod` of their own, which is not an error.
        let is_foreign_pod = kind == "Pod" && !is_about_routing(version);
        let is_own = version.split('/').next() == Some(OWN_GROUP);
        let version = quoted(version);
        if !named.is_empty() && !is_foreign_pod {
            let accepted: Vec<&str> = named.into_iter().map(Self::api_version).collect();
            let accepted = accepted.join(", ");
            return Err(format!(
                "{kind} of apiVersion {version}; accepted: {accepted}"
            ));
        }

        if is_own {
            let kind = quoted(kind);
            let accepted = Self::Endpoints.name();
            return Err(format!(
                "{kind} of {version} is not supported; accepted: {accepted}"
            ));
        }
        Ok(None)
    }
}

impl fmt::Display for Kind {
    /// As RBAC and `kubectl` name it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.group() {
            "" => f.write_str(self.plural()),
            group => write!(f, "{}.{group}", self.plural()),
        }
    }
}

/// The result of reading one document.
#[derive(Debug, Default)]
pub(crate) struct ParsedDocument {
    pub(crate) resources: Vec<Resource>,
    /// Kinds in the document that the picker does not use.
    pub(crate) skipped: Vec<String>,
    pub(crate) errors: Vec<ManifestError>,
    /// Unknown fields and values in an object from an API server.
    pub(crate) ignored: Vec<ManifestError>,
    /// An InferencePool has errors.
    pub(crate) pool_unread: bool,
}

/// Reads one manifest, or a list of them. Resources without a namespace get
/// `namespace`.
pub(crate) fn read_object(
    value: &Value,
    origin: ManifestOrigin,
    namespace: &str,
) -> ParsedDocument {
    let report = DocumentErrors {
        origin,
        errors: RefCell::default(),
        ignored: RefCell::default(),
    };
    let root = ManifestNode::root(value, &report);

    let mut read = ParsedDocument::default();
    read_node(&root, namespace, LIST_DEPTH_MAX, &mut read);
    read.errors = report.errors.into_inner();
    read.ignored = report.ignored.into_inner();
    read
}

/// `depth` is the number of lists that may still be nested.
fn read_node(node: &ManifestNode<'_>, namespace: &str, depth: usize, read: &mut ParsedDocument) {
    let error_count = || node.report().errors.borrow().len();
    let errors_before = error_count();

    let found = node.fields(|fields| {
        let version = fields.required("apiVersion").text();
        let kind = fields.required("kind").text();
        match (version, kind) {
            // The error has been reported.
            ("", _) | (_, "") => {}
            ("v1", "List") => read_list(&fields.required("items"), namespace, depth, read),
            _ => match Kind::of(version, kind) {
                Ok(Some(kind)) => {
                    return Some(resource(kind, &node.report().origin, fields, namespace));
                }
                Ok(None) => read.skipped.push(format!("{version} {kind}")),
                Err(reason) => node.wrong(reason),
            },
        }
        fields.allow_others();
        None
    });
    let Some(resource) = found else {
        return;
    };

    if error_count() == errors_before {
        read.resources.push(resource);
    } else if matches!(resource.kind, Kind::Pool(_)) {
        read.pool_unread = true;
    }
}

fn read_list(items: &ManifestNode<'_>, namespace: &str, depth: usize, read: &mut ParsedDocument) {
    if depth == 0 {
        items.wrong("lists within lists within lists; write the items one by one");
        return;
    }
    for item in items.items(LIST_ITEMS_MAX) {
        read_node(&item, namespace, depth - 1, read);
    }
}

fn resource(
    kind: Kind,
    origin: &ManifestOrigin,
    fields: &mut ManifestFields<'_>,
    namespace: &str,
) -> Resource {
    fields.required("metadata").fields(|metadata| {
        // The API server adds owners, managed fields and the like.
        metadata.allow_others();
        let given = metadata.optional("namespace").present();
        let name = ResourceName {
            namespace: given.map_or(namespace, |given| given.text()).to_owned(),
            name: metadata.required("name").text().to_owned(),
        };

        let (pool, spec) = if kind == Kind::Pod {
            // A pod has hundreds of fields that the picker does not use.
            fields.allow_others();
            let address = pod(name.to_string(), origin, metadata, fields);
            (None, Spec::Pod(address))
        } else {
            fields.optional("status");
            let spec = fields.required("spec");
            spec.fields(|spec| read_spec(kind, &name, metadata, spec))
        };

        Resource {
            kind,
            name,
            origin: origin.clone(),
            pool,
            spec,
        }
    })
}

fn read_spec(
    kind: Kind,
    name: &ResourceName,
    metadata: &mut ManifestFields<'_>,
    spec: &mut ManifestFields<'_>,
) -> (Option<PoolReferences>, Spec) {
    let one = |node| PoolReferences::one(&node);
    let pool = match kind {
        Kind::Pool(_) | Kind::Pod | Kind::GroupPod => None,
        Kind::Endpoints => spec.optional("poolRef").present().map(one),
        Kind::Policy | Kind::Model | Kind::Rewrite(_) => Some(one(spec.required("poolRef"))),
        Kind::Objective(_) => Some(PoolReferences::of_objective(spec)),
    };

    let spec = match kind {
        Kind::Pool(group) => Spec::Pool(inference_pool(group, name.clone(), metadata, spec)),
        Kind::Policy => Spec::Policy(traffic_policy(spec)),
        Kind::Model => {
            let model = spec.required("modelName").text().to_owned();
            Spec::Model(model, model_rule(spec))
        }
        Kind::Rewrite(_) => {
            let created = metadata.optional("creationTimestamp").present();
            Spec::Rewrite {
                created: created.map_or_else(String::new, |time| time.text().to_owned()),
                rules: rewrite_rules(spec),
            }
        }
        Kind::Objective(_) => {
            let priority = spec.optional("priority").present();
            let priority = priority.map(|priority| priority.number(i32::MIN..=i32::MAX));
            Spec::Objective(priority.unwrap_or(0))
        }
        Kind::Endpoints => Spec::Endpoints(endpoint_list(spec)),
        Kind::Pod | Kind::GroupPod => Spec::Pod(None),
    };
    (pool, spec)
}
