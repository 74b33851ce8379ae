//! Reading any manifest terminates and does not panic.

use proptest::prelude::*;
use serde_json::{Map, Value};

use super::{ManifestError, ManifestOrigin, PoolNameFilter, documents, read_object, resolve};

const MANIFESTS: [&str; 5] = [
    include_str!("../../../../testdata/manifests/tracking.yaml"),
    include_str!("../../../../testdata/manifests/estimation.yaml"),
    include_str!("../../../../testdata/manifests/stable.yaml"),
    include_str!("../../../../testdata/manifests/endpoints.yaml"),
    include_str!("../../../../testdata/manifests/llm-d.yaml"),
];

/// Words that lead deep into the readers.
const WORDS: [&str; 51] = [
    "apiVersion",
    "kind",
    "metadata",
    "name",
    "namespace",
    "annotations",
    "labels",
    "spec",
    "status",
    "selector",
    "matchLabels",
    "targetPorts",
    "targetPortNumber",
    "number",
    "poolRef",
    "group",
    "profile",
    "single",
    "pd",
    "trafficPolicy",
    "prefixCache",
    "mode",
    "tracking",
    "trackingConfig",
    "indexerConfig",
    "tokenProcessorConfig",
    "blockSize",
    "hashSeed",
    "model",
    "modelName",
    "criticality",
    "targetModels",
    "weight",
    "priority",
    "endpoints",
    "address",
    "items",
    "podIP",
    "conditions",
    "endpointPickerRef",
    "port",
    "extensionRef",
    "failureMode",
    "inference.networking.x-k8s.io/routing-strategy",
    "rules",
    "matches",
    "value",
    "targets",
    "modelRewrite",
    "llm-d.ai/role",
    "llm-d.ai/active-ports",
];

const KINDS: [(&str, &str); 9] = [
    ("inference.networking.k8s.io/v1", "InferencePool"),
    ("inference.networking.x-k8s.io/v1alpha2", "InferencePool"),
    (
        "inferenceextension.alibabacloud.com/v1alpha1",
        "InferenceTrafficPolicy",
    ),
    ("inference.networking.x-k8s.io/v1alpha2", "InferenceModel"),
    (
        "inference.networking.x-k8s.io/v1alpha2",
        "InferenceObjective",
    ),
    ("llm-d.ai/v1alpha2", "InferenceModelRewrite"),
    ("kvatlas/v1", "KVAtlasEndpoints"),
    ("v1", "Pod"),
    ("v1", "List"),
];

fn origin() -> ManifestOrigin {
    ManifestOrigin::File {
        path: "hostile.yaml".into(),
        document: 1,
    }
}

/// Reads a value to the end: either it makes sense, or it has errors.
fn read(value: &Value) -> (bool, Vec<ManifestError>) {
    let read = read_object(value, origin(), "default");
    let errors = read.errors.clone();
    let understood = !read.resources.is_empty() || !read.skipped.is_empty();
    let mut together = Vec::new();
    let choice = PoolNameFilter::default();
    let resolved = resolve(&read.resources, !read.pool_unread, &choice, &mut together);
    assert!(resolved.is_some() || !together.is_empty() || !errors.is_empty());
    (understood, errors)
}

fn value() -> impl Strategy<Value = Value> {
    let word = prop::sample::select(&WORDS[..]).prop_map(str::to_owned);
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (0_i64..70_000).prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        word.clone().prop_map(Value::from),
        ".{0,12}".prop_map(Value::from),
        Just(Value::from("10.0.0.1:80")),
    ];
    leaf.prop_recursive(6, 64, 8, move |inner| {
        let key = prop_oneof![4 => word.clone(), 1 => ".{0,6}"];
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..6).prop_map(Value::from),
            prop::collection::btree_map(key, inner, 0..8)
                .prop_map(|map| Value::Object(map.into_iter().collect())),
        ]
    })
}

proptest! {
    #[test]
    fn any_text_is_read_or_refused(text in ".{0,400}") {
        for document in documents(&text) {
            if let Ok(value) = document.content {
                let (understood, errors) = read(&value);
                prop_assert!(understood || !errors.is_empty());
            }
        }
    }

    #[test]
    fn manifests_with_bytes_changed_are_read_or_refused(
        which in 0..MANIFESTS.len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<char>()), 1..8),
    ) {
        let mut text: Vec<char> = MANIFESTS[which].chars().collect();
        for (place, new) in changes {
            let place = place.index(text.len());
            text[place] = new;
        }
        let text: String = text.into_iter().collect();

        for document in documents(&text) {
            if let Ok(value) = document.content {
                let (understood, errors) = read(&value);
                prop_assert!(understood || !errors.is_empty());
            }
        }
    }

    #[test]
    fn known_kinds_with_arbitrary_fields_are_read_or_refused(
        kind in prop::sample::select(&KINDS[..]),
        metadata in value(),
        spec in value(),
        other in prop::option::of(value()),
    ) {
        let mut fields = Map::new();
        fields.insert("apiVersion".to_owned(), kind.0.into());
        fields.insert("kind".to_owned(), kind.1.into());
        fields.insert("metadata".to_owned(), metadata);
        fields.insert("spec".to_owned(), spec.clone());
        fields.insert("items".to_owned(), Value::from(vec![spec]));
        if let Some(other) = other {
            fields.insert("status".to_owned(), other);
        }

        let (understood, errors) = read(&Value::Object(fields));

        prop_assert!(understood || !errors.is_empty());
    }
}

#[test]
fn sample_manifests_are_valid() {
    for text in MANIFESTS {
        for document in documents(text) {
            let value = document.content.expect("YAML");
            let read = read_object(&value, origin(), "default");
            assert_eq!(read.errors, []);
        }
    }
}
