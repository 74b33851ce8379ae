//! The models that an engine lists.

use std::collections::HashMap;

use serde_json::Value;

use crate::EngineKind;

/// A model with a longer name is left out. Requests cannot name it.
const NAME_BYTES_MAX: usize = 512;
/// The longest path on Linux.
const ROOT_BYTES_MAX: usize = 4096;

/// An entry of `GET /v1/models`.
#[derive(Debug, Clone)]
pub struct ServedModel {
    pub id: String,
    /// Where the weights are from. Names with one root and no parent share one cache.
    pub root: Option<String>,
    /// The base model of an adapter.
    pub parent: Option<String>,
    /// The most tokens of a prompt and its reply together.
    pub context: Option<u32>,
    /// The entry as the engine wrote it.
    pub listed: Value,
}

impl ServedModel {
    /// `None` if the entry has no usable id.
    fn read(listed: Value) -> Option<Self> {
        let text = |field: &str, bytes_max| {
            let text = listed[field].as_str()?;
            (text.len() <= bytes_max).then(|| text.to_owned())
        };
        let context = listed["max_model_len"].as_u64();

        Some(Self {
            id: text("id", NAME_BYTES_MAX)?,
            root: text("root", ROOT_BYTES_MAX),
            parent: text("parent", ROOT_BYTES_MAX),
            context: context.and_then(|tokens| tokens.try_into().ok()),
            listed,
        })
    }
}

/// Leaves out `listed`, because vLLM writes the current time and new ids into every answer.
impl PartialEq for ServedModel {
    fn eq(&self, other: &Self) -> bool {
        (&self.id, &self.root, &self.parent, self.context)
            == (&other.id, &other.root, &other.parent, other.context)
    }
}

/// The models of one engine, in its order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ModelList {
    models: Vec<ServedModel>,
    by_id: HashMap<String, usize>,
}

impl ModelList {
    /// Reads an answer of `GET /v1/models`; `None` if it is no list of models.
    #[must_use]
    pub fn read(body: &[u8]) -> Option<Self> {
        let mut body: Value = serde_json::from_slice(body).ok()?;
        let entries = body.get_mut("data")?.as_array_mut()?.drain(..);
        let models: Vec<_> = entries.filter_map(ServedModel::read).collect();

        let ids = models.iter().map(|model| model.id.clone());
        let by_id = ids.zip(0..).collect();
        Some(Self { models, by_id })
    }

    pub fn iter(&self) -> impl Iterator<Item = &ServedModel> {
        self.models.iter()
    }

    /// The models that are not adapters.
    pub fn base_models(&self) -> impl Iterator<Item = &ServedModel> {
        self.iter().filter(|model| model.parent.is_none())
    }

    /// The model that a request for `name` gets: also by SGLang's `base:adapter`, and by Ollama's
    /// name without its `:latest`.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&ServedModel> {
        let get = |id: &str| self.by_id.get(id).map(|index| &self.models[*index]);
        get(name).or_else(|| match name.split_once(':') {
            Some((base, adapter)) => get(base).and_then(|_| get(adapter)),
            None => get(&format!("{name}:latest")),
        })
    }

    /// The context length of a model. An adapter has its parent's, and an unknown name has that of
    /// the first base model.
    #[must_use]
    pub fn context(&self, name: &str) -> Option<u32> {
        let model = self.find(name).or_else(|| self.base_models().next())?;
        let of_parent = || self.find(model.parent.as_ref()?)?.context;
        model.context.or_else(of_parent)
    }

    /// The kind of engine that the list's `owned_by` names.
    #[must_use]
    pub fn kind(&self) -> Option<EngineKind> {
        let owner = self.models.first()?.listed["owned_by"].as_str()?;
        EngineKind::KNOWN
            .into_iter()
            .find(|kind| kind.traits().owner == Some(owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_list_resolves_adapter_and_tag_spellings() {
        let list = br#"{"data": [{"id": "q", "owned_by": "sglang", "max_model_len": 4096},
            {"id": "sql", "parent": "q"}, {"id": "smol:latest"}, {"no": "id"}]}"#;
        let list = ModelList::read(list).unwrap();

        let found = |name| list.find(name).map(|model| model.id.as_str());
        let names = ["q", "q:sql", "smol", "q:other", "z:sql", "z"];
        let expected = [
            Some("q"),
            Some("sql"),
            Some("smol:latest"),
            None,
            None,
            None,
        ];

        assert_eq!(names.map(found), expected);
        assert_eq!(list.context("q:sql"), Some(4096));
        assert_eq!(list.kind(), Some(EngineKind::Sglang));
        assert_eq!(ModelList::read(b"[]"), None);
    }

    #[test]
    fn overlong_names_are_not_kept() {
        let long = "x".repeat(5000);
        let list = format!(r#"{{"data": [{{"id": "{long}"}}, {{"id": "q", "root": "{long}"}}]}}"#);
        let list = ModelList::read(list.as_bytes()).unwrap();
        let kept: Vec<_> = list.iter().map(|it| (&*it.id, it.root.is_some())).collect();
        assert_eq!(kept, [("q", false)]);
    }
}
