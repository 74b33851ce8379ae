//! Resolves a request's model and priority from the pool's rules.

use common_openai::Headers;
use pool_discovery::{Criticality, HOP_HEADER, PoolView, TargetModel};

use super::split::ranked;

/// Names the target model instead of the pool's rules.
pub const REWRITE_HEADER: &str = "x-llm-d-model-name-rewrite";

/// The newer name first.
const REWRITE: [&str; 2] = [REWRITE_HEADER, "x-gateway-model-name-rewrite"];

/// Names an InferenceObjective, which sets the priority.
const OBJECTIVE: [&str; 2] = [
    "x-llm-d-inference-objective",
    "x-gateway-inference-objective",
];

/// The longest target that a header may name, in bytes.
const TARGET_BYTES_MAX: usize = 512;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResolvedModel {
    /// The name that the engine serves. Empty if neither the request nor the pool names one: the
    /// engine then uses its default.
    pub(crate) target: String,
    /// The target differs from the name in the request.
    pub(crate) renamed: bool,
    /// If the rule has several targets: all of them, in the order that the conversation prefers.
    pub(crate) split: Vec<TargetModel>,
    /// The next target of the split that has a working engine.
    pub(crate) fallback: Option<String>,
    /// As the InferenceModel says; Standard where there is none.
    pub(crate) criticality: Criticality,
    /// Below 0 the request may be shed.
    pub(crate) priority: i32,
}

/// A name without an InferenceModel is served unchanged, as Standard: InferenceModels are not an
/// allow list. A request without a model means the pool's only model. If the pool has several, the
/// request gets the lowest criticality and the engine chooses the model.
pub(crate) fn resolve(
    view: &PoolView,
    headers: &Headers,
    model: Option<&str>,
    conversation: impl FnOnce() -> u64,
) -> ResolvedModel {
    let name = model.or_else(|| only_model(view));
    let rule = name.and_then(|name| view.models.get(name));
    let rewrite = headers
        .first_of(&REWRITE)
        .filter(|target| is_allowed_rewrite(view, target));

    // A request that may mean several models gets the lowest of their criticalities.
    let criticality = if model.is_some() {
        let rewrite_rule = rewrite.and_then(|target| view.models.get(target));
        rule.into_iter()
            .chain(rewrite_rule)
            .map(|rule| rule.criticality)
            .min()
    } else {
        view.models.values().map(|rule| rule.criticality).min()
    };
    let criticality = criticality.unwrap_or_default();

    let targets = match rewrite {
        Some(_) => &[][..],
        None => targets_for(view, headers, name),
    };
    let split = match targets {
        [] | [_] => Vec::new(),
        several => ranked(several, conversation()),
    };
    let drawn = split.iter().chain(targets).find(|target| target.weight > 0);
    let target = rewrite.or_else(|| Some(drawn?.name.as_str()));

    ResolvedModel {
        target: target.or(name).unwrap_or_default().to_owned(),
        renamed: target.is_some_and(|target| Some(target) != name),
        split,
        fallback: None,
        criticality,
        priority: priority(view, headers, criticality),
    }
}

fn targets_for<'v>(view: &'v PoolView, headers: &Headers, name: Option<&str>) -> &'v [TargetModel] {
    let Some(name) = name else {
        return &view.default_targets;
    };
    if let Some(rule) = view.models.get(name) {
        return &rule.targets;
    }

    // The rule for every name applies neither to an unread body, nor to a target that a peer has chosen.
    let is_chosen = headers.get(HOP_HEADER).is_some() && is_target(view, name);
    if name.is_empty() || is_chosen {
        return &[];
    }
    &view.default_targets
}

fn only_model(view: &PoolView) -> Option<&str> {
    if view.models.len() != 1 || view.has_only_configured_rules {
        return None;
    }
    view.models.keys().next().map(String::as_str)
}

/// An InferenceObjective that the request names overrules its model's criticality.
fn priority(view: &PoolView, headers: &Headers, criticality: Criticality) -> i32 {
    if let Some(name) = headers.first_of(&OBJECTIVE)
        && let Some(priority) = view.objectives.get(name)
    {
        return *priority;
    }

    match criticality {
        Criticality::Sheddable => -1,
        Criticality::Standard => 0,
        Criticality::Critical => 1,
    }
}

/// Whether any request's criticality or target depends on the model it names.
pub(crate) fn model_rules_matter(view: &PoolView) -> bool {
    if !view.default_targets.is_empty() {
        return true;
    }

    view.models.iter().any(|(name, rule)| {
        let mut targets = rule.targets.iter();
        rule.criticality != Criticality::default() || targets.any(|target| target.name != *name)
    })
}

/// A rewrite header may name any model that the pool's InferenceModels know, or any model at all if
/// there are none. The header is meant for gateways, but clients can send it too.
fn is_allowed_rewrite(view: &PoolView, target: &str) -> bool {
    if target.is_empty() || target.len() > TARGET_BYTES_MAX {
        return false;
    }

    let is_open = view.default_targets.is_empty()
        && (view.models.is_empty() || view.has_only_configured_rules);
    is_open || view.models.contains_key(target) || is_target(view, target)
}

fn is_target(view: &PoolView, name: &str) -> bool {
    let of_rules = view.models.values().flat_map(|rule| &rule.targets);
    of_rules
        .chain(&view.default_targets)
        .any(|target| target.name == name)
}

#[cfg(test)]
mod tests {
    use pool_discovery::ModelRoutingRule;

    use super::*;
    use crate::stable_hash;

    fn view(targets: &[(&str, u32)]) -> PoolView {
        let rule = ModelRoutingRule {
            criticality: Criticality::Sheddable,
            targets: targets
                .iter()
                .map(|(name, weight)| TargetModel {
                    name: (*name).to_owned(),
                    weight: *weight,
                })
                .collect(),
        };
        PoolView {
            models: [("m".to_owned(), rule)].into(),
            objectives: [("batch".to_owned(), -5)].into(),
            ..PoolView::default()
        }
    }

    fn headers(pairs: &[(&str, &str)]) -> Headers {
        Headers::new(
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.as_bytes().to_vec())),
        )
    }

    #[test]
    fn targets_are_chosen_by_weight_and_the_same_for_the_same_conversation() {
        let view = view(&[("a", 90), ("none", 0), ("b", 10)]);
        let chosen = |id: usize| resolve(&view, &headers(&[]), Some("m"), || stable_hash(&id));
        let b = (0..10_000).filter(|id| chosen(*id).target == "b").count();
        assert!((850..1150).contains(&b), "{b}");
        assert!((0..10_000).all(|id| chosen(id).target != "none"));
        assert_eq!(chosen(3), chosen(3));
    }

    #[test]
    fn a_model_without_a_rule_or_without_targets_keeps_its_name() {
        let plain = resolve(&view(&[]), &headers(&[]), Some("other"), || 1);
        assert_eq!(plain.target, "other");
        assert_eq!(
            (plain.criticality, plain.priority),
            (Criticality::Standard, 0)
        );

        let named = resolve(&view(&[]), &headers(&[]), Some("m"), || 1);
        assert_eq!((named.target.as_str(), named.priority), ("m", -1));

        let weightless = resolve(&view(&[("a", 0)]), &headers(&[]), Some("m"), || 1);
        assert_eq!(weightless.target, "m");
    }

    #[test]
    fn request_without_a_model_uses_the_pools_model_rules() {
        let mut view = view(&[("a", 1)]);
        let resolved = |view: &PoolView| resolve(view, &headers(&[]), None, || 1);

        let only = resolved(&view);
        assert_eq!((only.target.as_str(), only.renamed), ("a", true));
        assert_eq!(only.criticality, Criticality::Sheddable);

        let critical = ModelRoutingRule {
            criticality: Criticality::Critical,
            targets: Vec::new(),
        };
        view.models.insert("n".to_owned(), critical);
        let one_of_two = resolved(&view);
        assert_eq!(
            (one_of_two.target.as_str(), one_of_two.renamed),
            ("", false)
        );
        assert_eq!(one_of_two.criticality, Criticality::Sheddable);

        assert_eq!(resolved(&PoolView::default()).priority, 0);
    }

    #[test]
    fn rewrite_header_cannot_bypass_inference_model_rules() {
        let view = view(&[("a", 1)]);
        let stranger = headers(&[("x-gateway-model-name-rewrite", "z")]);
        assert_eq!(resolve(&view, &stranger, Some("m"), || 1).target, "a");
        assert_eq!(
            resolve(&view, &stranger, Some("other"), || 1).target,
            "other"
        );

        // Under another name a sheddable model stays sheddable.
        let sheddable = headers(&[("x-llm-d-model-name-rewrite", "m")]);
        let renamed = resolve(&view, &sheddable, Some("other"), || 1);
        assert_eq!((renamed.target.as_str(), renamed.priority), ("m", -1));
    }

    #[test]
    fn catch_all_rewrite_keeps_a_target_chosen_by_another_cluster() {
        let view = PoolView {
            default_targets: view(&[("default", 1)]).targets_of("m").to_vec(),
            ..view(&[("a", 1)])
        };
        let target =
            |pairs: &[(&str, &str)], model| resolve(&view, &headers(pairs), model, || 1).target;

        assert_eq!(target(&[], Some("m")), "a");
        assert_eq!(target(&[], Some("a")), "default");
        assert_eq!(target(&[(HOP_HEADER, "0")], Some("a")), "a");
        assert_eq!(target(&[(HOP_HEADER, "0")], Some("other")), "default");
        assert_eq!(target(&[], Some("")), "");
    }

    #[test]
    fn model_rules_matter_only_if_they_rename_or_change_criticality() {
        assert!(!model_rules_matter(&PoolView::default()));
        assert!(model_rules_matter(&view(&[])), "sheddable");

        let standard = |target: &str| {
            let mut view = view(&[(target, 1)]);
            for rule in view.models.values_mut() {
                rule.criticality = Criticality::Standard;
            }
            model_rules_matter(&view)
        };

        assert!(!standard("m"));
        assert!(standard("m-v2"));
    }

    #[test]
    fn headers_name_target_and_objective() {
        let view = view(&[("a", 1), ("z", 0)]);
        let rewritten = headers(&[("x-gateway-model-name-rewrite", "z")]);
        assert_eq!(resolve(&view, &rewritten, Some("m"), || 1).target, "z");

        let pool = PoolView::default();
        assert_eq!(resolve(&pool, &rewritten, Some("m"), || 1).target, "z");

        for name in OBJECTIVE {
            let batch = resolve(&view, &headers(&[(name, "batch")]), Some("other"), || 1);
            assert_eq!(batch.priority, -5);
            let unknown = resolve(&view, &headers(&[(name, "x")]), Some("other"), || 1);
            assert_eq!(unknown.priority, 0);
        }
    }
}
