//! The models that an engine lists.
//!
//! After an update of its weights from disk, SGLang lists their path as its model. Such a list is
//! [renamed](ModelList::with_served_name), so that the model keeps the name of its launch. The path
//! stays valid as an alias, but is no model of its own, because a trainer may change it every few seconds.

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
    alias: Option<ServedModel>,
}

impl ModelList {
    /// Reads an answer of `GET /v1/models`; `None` if it is no list of models.
    #[must_use]
    pub fn read(body: &[u8]) -> Option<Self> {
        let mut body: Value = serde_json::from_slice(body).ok()?;
        let entries = body.get_mut("data")?.as_array_mut()?.drain(..);
        Some(Self::of(entries.filter_map(ServedModel::read).collect()))
    }

    fn of(models: Vec<ServedModel>) -> Self {
        let ids = models.iter().map(|model| model.id.clone());
        Self {
            by_id: ids.zip(0..).collect(),
            models,
            alias: None,
        }
    }

    /// The list as SGLang gives it before any update, with its model under `name`. `None` if that changes
    /// nothing, and for a list of several base models, which is a proxy's.
    #[must_use]
    pub fn with_served_name(&self, name: &str) -> Option<Self> {
        if self.only_base_model()?.id == name || name.len() > NAME_BYTES_MAX {
            return None;
        }

        let renamed = self.iter().filter_map(|model| {
            let mut listed = model.listed.clone();
            if model.parent.is_some() {
                listed["parent"] = name.into();
            } else {
                listed["id"] = name.into();
                listed["root"] = name.into();
            }
            ServedModel::read(listed)
        });
        Some(Self::of(renamed.collect()))
    }

    /// Lets [`find`](Self::find) take `alias` for the first base model.
    #[must_use]
    pub fn with_alias(mut self, alias: &str) -> Self {
        let position = self.iter().position(|model| model.parent.is_none());
        if let Some(position) = position
            && !self.by_id.contains_key(alias)
        {
            let mut listed = self.models[position].listed.clone();
            listed["id"] = alias.into();
            self.alias = ServedModel::read(listed);
            self.by_id.insert(alias.to_owned(), position);
        }
        self
    }

    /// The first base model under the name that its engine lists, if that is not its served name.
    #[must_use]
    pub fn alias(&self) -> Option<&ServedModel> {
        self.alias.as_ref()
    }

    /// Without the [alias](Self::alias).
    pub fn iter(&self) -> impl Iterator<Item = &ServedModel> {
        self.models.iter()
    }

    /// The models that are not adapters.
    pub fn base_models(&self) -> impl Iterator<Item = &ServedModel> {
        self.iter().filter(|model| model.parent.is_none())
    }

    #[must_use]
    pub fn only_base_model(&self) -> Option<&ServedModel> {
        let mut base_models = self.base_models();
        base_models.next().filter(|_| base_models.next().is_none())
    }

    /// The model that a request for `name` gets: also by its alias, by SGLang's `base:adapter`, and by
    /// Ollama's name without its `:latest`.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&ServedModel> {
        self.get(name).or_else(|| match self.adapter_in(name) {
            Some(adapter) => self.get(adapter).filter(|model| model.parent.is_some()),
            None => self.get(&format!("{name}:latest")),
        })
    }

    /// What follows a base model's name and a colon, whether it is listed or not. Both parts may have colons.
    #[must_use]
    pub fn adapter_in<'n>(&self, name: &'n str) -> Option<&'n str> {
        let is_base = |id| self.get(id).is_some_and(|model| model.parent.is_none());
        let colons = name.match_indices(':').map(|(position, _)| position);
        let colon = colons
            .take_while(|position| *position <= NAME_BYTES_MAX)
            .filter(|position| is_base(&name[..*position]))
            .last()?;
        Some(&name[colon + 1..])
    }

    fn get(&self, id: &str) -> Option<&ServedModel> {
        self.by_id.get(id).map(|index| &self.models[*index])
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
    fn renamed_list_equals_that_of_the_launch_and_finds_its_alias() {
        let list_of = |name: &str| {
            let list = serde_json::json!({"data": [{"id": name, "root": name, "max_model_len": 64},
                {"id": "sql", "root": "/sql", "parent": name}]});
            ModelList::read(list.to_string().as_bytes()).unwrap()
        };

        let renamed = list_of("/new").with_served_name("q").unwrap();
        assert_eq!(renamed, list_of("q"));
        assert_eq!(renamed.with_served_name("q"), None);

        let list = renamed.with_alias("/new");
        let found = ["/new", "/new:sql", "q:sql"].map(|name| list.find(name).unwrap().id.as_str());
        assert_eq!(found, ["q", "sql", "sql"]);
        assert_eq!(list.iter().count(), 2);
        assert_eq!(list.alias().unwrap().listed["id"], "/new");

        let of_proxy = ModelList::read(br#"{"data": [{"id": "a"}, {"id": "b"}]}"#).unwrap();
        assert_eq!(of_proxy.with_served_name("q"), None);
    }

    #[test]
    fn adapter_is_found_behind_a_base_name_with_a_colon() {
        let list = br#"{"data": [{"id": "q:8b"}, {"id": "sql", "parent": "q:8b"}]}"#;
        let list = ModelList::read(list).unwrap();

        let found = |name| list.find(name).map(|model| model.id.as_str());
        let names = ["q:8b:sql", "q:sql", "sql:sql", "q:8b:q:8b"];
        assert_eq!(names.map(found), [Some("sql"), None, None, None]);
        assert_eq!(list.adapter_in("q:8b:step:2"), Some("step:2"));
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
