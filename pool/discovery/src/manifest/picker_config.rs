//! `EndpointPickerConfig`, the plugin configuration of the llm-d and GIE pickers. Settings with a
//! counterpart here are read. The rest are listed as ignored.

use std::collections::BTreeSet;

use serde_json::Value;

use super::document::documents;
use super::error::quoted;

/// Plugins that exclude endpoints which this picker would choose.
const SELECTORS: [&str; 3] = ["label-selector-filter", "by-label-selector", "by-label"];
/// Plugins whose behaviour is built into this picker.
const HAVE_COUNTERPARTS: [&str; 17] = [
    "core-metrics-extractor",
    "decode-filter",
    "disagg-headers-handler",
    "disagg-profile-handler",
    "endpoint-notification-source",
    "kv-cache-utilization-scorer",
    "max-score-picker",
    "metrics-data-source",
    "precise-prefix-cache-producer",
    "precise-prefix-cache-scorer",
    "prefill-filter",
    "prefix-based-pd-decider",
    "prefix-cache-scorer",
    "queue-scorer",
    "running-requests-size-scorer",
    "single-profile-handler",
    "token-producer",
];
/// Measures how saturated endpoints are, with the thresholds that are read here.
const DETECTOR: &str = "utilization-detector";
/// Sends long prompts to prefill endpoints.
const PREFILL_DECIDER: &str = "prefix-based-pd-decider";
/// Sends all prompts there.
const ALWAYS_DECIDER: &str = "always-disagg-pd-decider";
/// Pairs only pods of one revision, as this picker always does. Its shares of traffic have no counterpart.
const ROLLOUT_SCREENER: &str = "disaggregatedset-rollout-screener";
/// The feature that lets requests wait while all endpoints are saturated.
const FLOW_CONTROL: &str = "flowControl";
/// Sections that are read. Of `dataLayer` only what lists endpoints matters.
const SECTIONS: [&str; 8] = [
    "apiVersion",
    "kind",
    "metadata",
    "featureGates",
    "plugins",
    "schedulingProfiles",
    "saturationDetector",
    "dataLayer",
];

/// The settings of an EndpointPickerConfig that have a counterpart here.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PickerConfig {
    /// The configuration scores endpoints, but by neither prefix nor session.
    pub by_load: bool,
    /// An endpoint is saturated when more requests wait (`queueDepthThreshold`).
    pub saturated_waiting: Option<u32>,
    /// The same for the used share of its KV cache, 0 to 1 (`kvCacheUtilThreshold`).
    pub saturated_kv_usage: Option<f64>,
    /// The number of uncached tokens from which a prefill endpoint computes the prompt
    /// (`nonCachedTokens`).
    pub prefill_threshold: Option<u32>,
    pub always_prefill: bool,
    /// Requests wait while all endpoints are saturated.
    pub flow_control: bool,
    /// Sections, features and types of plugins that have no counterpart here.
    pub ignored: BTreeSet<String>,
}

/// Why an EndpointPickerConfig is not used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PickerConfigError {
    #[error("it cannot be read: {0}")]
    Unreadable(String),
    #[error(
        "its kind is {0}; accepted: EndpointPickerConfig. The configuration of kvatlas itself is \
         given by --config FILE"
    )]
    OtherKind(String),
    #[error(
        "{0} would choose among other endpoints: leave it out, and let the InferencePool select \
         the pods"
    )]
    OtherEndpoints(String),
}

impl PickerConfig {
    /// Reads the first YAML or JSON document of a text.
    pub fn read(text: &str) -> Result<Self, PickerConfigError> {
        let Some(document) = documents(text).into_iter().next() else {
            return Err(PickerConfigError::Unreadable("empty".to_owned()));
        };
        let config = document.content.map_err(PickerConfigError::Unreadable)?;

        let kind = text_of(&config["kind"]);
        if kind != "EndpointPickerConfig" {
            return Err(PickerConfigError::OtherKind(quoted(kind)));
        }
        let discovery = &config["dataLayer"]["discovery"];
        if !discovery["endpoints"].is_null() || !discovery["pluginRef"].is_null() {
            let section = "dataLayer.discovery".to_owned();
            return Err(PickerConfigError::OtherEndpoints(section));
        }

        let mut read = Self::default();
        let sections = config.as_object().into_iter().flat_map(|map| map.keys());
        let unknown = sections.filter(|name| !SECTIONS.contains(&name.as_str()));
        read.ignored.extend(unknown.cloned());

        read.read_thresholds(&config["saturationDetector"]);
        read.read_features(&config["featureGates"]);
        for plugin in items(&config["plugins"]) {
            read.read_plugin(plugin);
        }
        read.by_load = scores_by_load_alone(&config)?;
        if has_weights(&config) {
            read.ignored.insert("weight".to_owned());
        }
        Ok(read)
    }

    fn read_features(&mut self, features: &Value) {
        for feature in items(features).map(text_of) {
            match feature.split_once('=').unwrap_or((feature, "true")) {
                (FLOW_CONTROL, "true") => self.flow_control = true,
                (FLOW_CONTROL, "false") => self.flow_control = false,
                _ => {
                    self.ignored.insert(feature.to_owned());
                }
            }
        }
    }

    fn read_plugin(&mut self, plugin: &Value) {
        let parameters = &plugin["parameters"];
        match text_of(&plugin["type"]) {
            DETECTOR => self.read_thresholds(parameters),
            PREFILL_DECIDER => {
                let tokens = parameters["nonCachedTokens"].as_u64().unwrap_or(0);
                self.prefill_threshold = Some(u32::try_from(tokens).unwrap_or(u32::MAX));
            }
            ALWAYS_DECIDER => self.always_prefill = true,
            ROLLOUT_SCREENER => {
                if !parameters["revisionGating"].is_null() {
                    self.ignored.insert("revisionGating".to_owned());
                }
            }
            kind if HAVE_COUNTERPARTS.contains(&kind) => {}
            kind => {
                self.ignored.insert(kind.to_owned());
            }
        }
    }

    /// Values outside their range are left out.
    fn read_thresholds(&mut self, section: &Value) {
        if let Some(waiting) = section["queueDepthThreshold"].as_u64()
            && let Ok(waiting) = u32::try_from(waiting)
        {
            self.saturated_waiting = Some(waiting);
        }
        if let Some(usage) = section["kvCacheUtilThreshold"].as_f64()
            && (0.0..=1.0).contains(&usage)
        {
            self.saturated_kv_usage = Some(usage);
        }
    }
}

/// Whether plugins score the answering endpoints, but by neither prefix nor session. A plugin that
/// selects among these endpoints is an error.
fn scores_by_load_alone(config: &Value) -> Result<bool, PickerConfigError> {
    let mut scores = false;
    let mut by_prefix = false;
    for plugin in items(&config["plugins"]) {
        let kind = text_of(&plugin["type"]);
        let name = plugin["name"].as_str().unwrap_or(kind);
        if !chooses_answering_endpoints(config, name) {
            continue;
        }

        if SELECTORS.contains(&kind) {
            return Err(PickerConfigError::OtherEndpoints(format!("plugin {name}")));
        }
        scores |= kind.ends_with("-scorer");
        by_prefix |= kind.contains("prefix") || kind.contains("session");
    }
    Ok(scores && !by_prefix)
}

fn has_weights(config: &Value) -> bool {
    items(&config["schedulingProfiles"])
        .flat_map(|profile| items(&profile["plugins"]))
        .any(|plugin| !plugin["weight"].is_null())
}

/// Whether a plugin helps to choose the endpoint that answers the client. The `prefill` and
/// `encode` profiles choose no decode engine. Without profiles, every plugin is used.
fn chooses_answering_endpoints(config: &Value, plugin: &str) -> bool {
    let uses = |profile: &Value| {
        let mut plugins = items(&profile["plugins"]);
        plugins.any(|used| used["pluginRef"] == plugin)
    };
    let is_auxiliary = |profile: &Value| matches!(text_of(&profile["name"]), "prefill" | "encode");
    let mut profiles = items(&config["schedulingProfiles"]).peekable();
    profiles.peek().is_none() || profiles.any(|profile| !is_auxiliary(profile) && uses(profile))
}

fn items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().map_or(&[][..], Vec::as_slice).iter()
}

fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the charts of llm-d-router 0.9 write it by default.
    const DEFAULT: &str = "apiVersion: llm-d.ai/v1alpha1
kind: EndpointPickerConfig
plugins:
- type: queue-scorer
- type: kv-cache-utilization-scorer
- type: prefix-cache-scorer
- type: metrics-data-source
  parameters: {scheme: http, path: /metrics, insecureSkipVerify: true}
- type: core-metrics-extractor
schedulingProfiles:
- name: default
  plugins:
  - {pluginRef: queue-scorer, weight: 2}
  - {pluginRef: kv-cache-utilization-scorer, weight: 2}
  - {pluginRef: prefix-cache-scorer, weight: 3}
";

    fn ignored(config: &PickerConfig) -> Vec<&str> {
        config.ignored.iter().map(String::as_str).collect()
    }

    #[test]
    fn default_picker_config_is_supported_except_for_weights() {
        let read = PickerConfig::read(DEFAULT).unwrap();
        assert!(!read.by_load);
        assert_eq!(ignored(&read), ["weight"]);
    }

    #[test]
    fn picker_config_with_only_load_scorers_routes_by_load() {
        let by_load = DEFAULT.replace("  - {pluginRef: prefix-cache-scorer, weight: 3}\n", "");
        assert!(PickerConfig::read(&by_load).unwrap().by_load);
        let no_scorer = "kind: EndpointPickerConfig\nplugins: [{type: max-score-picker}]";
        assert_eq!(PickerConfig::read(no_scorer), Ok(PickerConfig::default()));
    }

    #[test]
    fn saturation_thresholds_are_read_from_old_and_new_config_layouts() {
        let thresholds = "{queueDepthThreshold: 8, kvCacheUtilThreshold: 0.9}";
        for (section, ignores) in [
            (format!("saturationDetector: {thresholds}"), &[][..]),
            (
                format!(
                    "plugins: [{{type: utilization-detector, parameters: {thresholds}}}]\n\
                     featureGates: [flowControl, other]"
                ),
                &["other"][..],
            ),
        ] {
            let text = format!("kind: EndpointPickerConfig\n{section}\n");
            let read = PickerConfig::read(&text).unwrap();

            let found = (read.saturated_waiting, read.saturated_kv_usage);
            assert_eq!(found, (Some(8), Some(0.9)), "{text}");
            assert_eq!(ignored(&read), ignores);
            assert_eq!(read.flow_control, text.contains("flowControl"));
        }
    }

    #[test]
    fn a_feature_gate_may_have_a_value() {
        for on in [true, false] {
            let text = format!("kind: EndpointPickerConfig\nfeatureGates: [flowControl={on}]");
            let read = PickerConfig::read(&text).unwrap();
            assert_eq!((read.flow_control, ignored(&read)), (on, vec![]));
        }
    }

    #[test]
    fn disaggregated_prefill_plugins_are_read() {
        // As llm-d's own configuration for prefill and decode has it.
        let text = "kind: EndpointPickerConfig
plugins:
- type: prefill-filter
- type: decode-filter
- type: prefix-based-pd-decider
  parameters: {nonCachedTokens: 16}
- type: disagg-profile-handler
  parameters: {deciders: {prefill: prefix-based-pd-decider}}
";

        let read = PickerConfig::read(text).unwrap();
        assert_eq!((read.prefill_threshold, ignored(&read)), (Some(16), vec![]));

        let huge = PickerConfig::read(&text.replace("16", "4294967312")).unwrap();
        assert_eq!(huge.prefill_threshold, Some(u32::MAX));

        let always = PickerConfig::read(&text.replace(PREFILL_DECIDER, ALWAYS_DECIDER)).unwrap();
        assert!(always.always_prefill && always.ignored.is_empty() && !read.always_prefill);
    }

    #[test]
    fn label_filter_outside_prefill_and_discovery_plugins_are_refused() {
        let text = |profile: &str| {
            format!(
                "kind: EndpointPickerConfig\n\
                 plugins: [{{name: mine, type: label-selector-filter}}]\n\
                 schedulingProfiles: [{{name: {profile}, plugins: [{{pluginRef: mine}}]}}]"
            )
        };

        let refused = PickerConfig::read(&text("decode")).unwrap_err();
        assert!(refused.to_string().contains("plugin mine"), "{refused}");
        assert!(PickerConfig::read(&text("prefill")).is_ok());

        let listed = "kind: EndpointPickerConfig\ndataLayer: {discovery: {pluginRef: file}}";
        let refused = PickerConfig::read(listed).unwrap_err();
        assert!(refused.to_string().contains("discovery"), "{refused}");
    }

    #[test]
    fn rollout_screener_is_accepted_with_its_revision_gating_ignored() {
        let text = "kind: EndpointPickerConfig
plugins:
- type: disaggregatedset-rollout-screener
  parameters: {revisionGating: {mode: max-role}}
";
        let read = PickerConfig::read(text).unwrap();
        assert_eq!(ignored(&read), ["revisionGating"]);
    }

    #[test]
    fn text_that_is_no_endpoint_picker_config_is_refused() {
        for (text, expected) in [
            ("", "empty"),
            ("a: [", "cannot be read"),
            ("epp: {}", "accepted: EndpointPickerConfig"),
            ("[1, 2]", "accepted: EndpointPickerConfig"),
        ] {
            let refused = PickerConfig::read(text).unwrap_err().to_string();
            assert!(refused.contains(expected), "{text}: {refused}");
        }
    }
}
