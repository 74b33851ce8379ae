//! The pools that a resource applies to: `poolRef`, `poolRefs` and `poolSelector`.

use std::fmt;

use super::error::ManifestOrigin;
use super::node::{ManifestFields, ManifestNode};
use super::pool::{InferencePool, PoolGroup};

/// The limit on references, on the requirements of a selector, and on the values of each.
const ITEMS_MAX: usize = 256;

/// Pools of the resource's own namespace. A pool is meant if it is named or selected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PoolReferences {
    /// Each with its group; `None` stands for any group.
    named: Vec<(String, Option<PoolGroup>)>,
    /// A selected pool meets all requirements. An empty list selects no pool.
    selector: Vec<LabelRequirement>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct LabelRequirement {
    label: String,
    /// `None`: any value.
    values: Option<Vec<String>>,
    is_negated: bool,
}

impl LabelRequirement {
    fn is_met_by(&self, pool: &InferencePool) -> bool {
        let is_accepted = |value| {
            self.values
                .as_ref()
                .is_none_or(|values| values.contains(value))
        };
        let has_label = pool.labels.get(&self.label).is_some_and(is_accepted);
        has_label != self.is_negated
    }
}

impl PoolReferences {
    pub(super) fn one(node: &ManifestNode<'_>) -> Self {
        Self {
            named: vec![reference(node)],
            selector: Vec::new(),
        }
    }

    /// llm-d converts nothing between its versions, so each version may show any of the fields, and
    /// `v1` shows none for an objective that was written with `poolRef`.
    pub(super) fn of_objective(spec: &mut ManifestFields<'_>) -> Self {
        let one = spec.optional("poolRef");
        let more = spec.optional("poolRefs").items(ITEMS_MAX);
        let named = one.clone().present().into_iter().chain(more);
        let pools = Self {
            named: named.map(|node| reference(&node)).collect(),
            selector: spec.optional("poolSelector").fields(selector),
        };

        let is_file = !matches!(one.report().origin, ManifestOrigin::Object { .. });
        if is_file && pools == Self::default() {
            one.wrong("missing; accepted: poolRef, poolRefs, or a poolSelector with labels");
        }
        pools
    }

    pub(super) fn refers_to(&self, pool: &InferencePool) -> bool {
        let is_named = self.named.iter().any(|(name, group)| {
            *name == pool.name.name && group.is_none_or(|group| group == pool.group)
        });
        let is_met = |requirement: &LabelRequirement| requirement.is_met_by(pool);
        is_named || (self.selects() && self.selector.iter().all(is_met))
    }

    pub(super) fn selects(&self) -> bool {
        !self.selector.is_empty()
    }
}

fn reference(node: &ManifestNode<'_>) -> (String, Option<PoolGroup>) {
    let groups = PoolGroup::ALL.map(|group| (group.name(), group));
    node.fields(|fields| {
        fields.optional("kind").choice(&[("InferencePool", ())]);
        let group = fields.optional("group").present();
        let name = fields.required("name").text().to_owned();
        (name, group.map(|group| group.choice(&groups)))
    })
}

fn selector(fields: &mut ManifestFields<'_>) -> Vec<LabelRequirement> {
    let mut requirements = Vec::new();
    for (label, value) in fields.optional("matchLabels").labels() {
        requirements.push(LabelRequirement {
            label,
            values: Some(vec![value]),
            is_negated: false,
        });
    }
    for node in fields.optional("matchExpressions").items(ITEMS_MAX) {
        requirements.push(node.fields(expression));
    }
    requirements
}

fn expression(fields: &mut ManifestFields<'_>) -> LabelRequirement {
    let (has_values, is_negated) = fields.required("operator").choice(&[
        ("In", (true, false)),
        ("NotIn", (true, true)),
        ("Exists", (false, false)),
        ("DoesNotExist", (false, true)),
    ]);
    let values = fields.optional("values").items(ITEMS_MAX);
    LabelRequirement {
        label: fields.required("key").text().to_owned(),
        values: has_values.then(|| values.iter().map(|value| value.text().to_owned()).collect()),
        is_negated,
    }
}

impl fmt::Display for PoolReferences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.named.iter().map(|(name, group)| match group {
            Some(group) => format!("{name:?} of group {}", group.name()),
            None => format!("{name:?}"),
        });
        f.write_str(&shown.collect::<Vec<_>>().join(" or "))
    }
}
