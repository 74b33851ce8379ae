//! Edits one level of a JSON document. The values below keep their bytes, and take no memory.

use std::borrow::{Borrow, Cow};
use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Names and JSON values, in the order of the document.
#[derive(Default)]
pub(super) struct RawObject<'a>(Vec<(&'a str, Cow<'a, str>)>);

impl<'a> RawObject<'a> {
    /// `None` also if a name has an escape, which no name of the engines' APIs has.
    pub(super) fn parse(json: &'a str) -> Option<Self> {
        let mut json = serde_json::Deserializer::from_str(json);
        let object = json.deserialize_map(Self::default()).ok()?;
        json.end().ok()?;
        Some(object)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (*name, value.as_ref()))
    }

    /// `None` if the member is missing or null.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.members().find(|(known, _)| *known == name)?;
        (value != "null").then_some(value)
    }

    pub(super) fn object(&self, name: &str) -> Option<RawObject<'_>> {
        RawObject::parse(self.get(name)?)
    }

    pub(super) fn number(&self, name: &str) -> Option<usize> {
        self.get(name)?.parse().ok()
    }

    /// Copies of the members whose names are wanted.
    pub(super) fn copy(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(String, String)> {
        self.members()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    pub(super) fn set(&mut self, name: &'a str, value: impl Into<Cow<'a, str>>) {
        match self.0.iter_mut().find(|(known, _)| *known == name) {
            Some((_, old)) => *old = value.into(),
            None => self.0.push((name, value.into())),
        }
    }

    /// Undoes the differences from `copy`, which [`Self::copy`] has made with the same `is_wanted`.
    pub(super) fn replace(
        &mut self,
        is_wanted: impl Fn(&str) -> bool,
        copy: &'a [(String, String)],
    ) {
        let is_in_copy = |name: &str| copy.iter().any(|(known, _)| known == name);
        self.0
            .retain(|(name, _)| !is_wanted(name) || is_in_copy(name));

        for (name, value) in copy {
            self.set(name, value);
        }
    }
}

impl fmt::Display for RawObject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (position, (name, value)) in self.members().enumerate() {
            let comma = if position == 0 { "" } else { "," };
            write!(f, "{comma}\"{name}\":{value}")?;
        }
        f.write_str("}")
    }
}

impl<'de> Visitor<'de> for RawObject<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = members.next_entry::<&str, &RawValue>()? {
            self.0.push((name, value.get().into()));
        }
        Ok(self)
    }
}

/// `None` if `json` is no list.
pub(super) fn elements(json: &str) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

pub(super) fn list_of(elements: &[impl Borrow<str>]) -> String {
    format!("[{}]", elements.join(","))
}

/// `edit` gets each element with its position, and returns `None` to keep it.
pub(super) fn edit_list(
    json: &str,
    mut edit: impl FnMut(usize, &str) -> Option<String>,
) -> Option<String> {
    let mut edited = Vec::new();
    for (position, element) in elements(json)?.into_iter().enumerate() {
        edited.push(match edit(position, element) {
            Some(changed) => Cow::Owned(changed),
            None => Cow::Borrowed(element),
        });
    }
    Some(list_of(&edited))
}
