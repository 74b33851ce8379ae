//! A strict reader of values: a field that the code never asks for is an error. Objects from an
//! API server are exempt, because new releases add fields and values, often with a default that
//! every object then carries.
//!
//! After an error, reading continues with a default, so that all errors are reported at once. A
//! manifest with an error is never used.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use super::error::{ManifestError, ManifestOrigin, quoted};

/// Collects what is wrong in one document.
pub(super) struct DocumentErrors {
    pub(super) origin: ManifestOrigin,
    pub(super) errors: RefCell<Vec<ManifestError>>,
    /// Unknown fields and values in an object from an API server.
    pub(super) ignored: RefCell<Vec<ManifestError>>,
}

/// A value and its path in the document.
#[derive(Clone)]
pub(super) struct ManifestNode<'v> {
    /// `None` if the value is absent, or its error is reported already.
    value: Option<&'v Value>,
    path: String,
    report: &'v DocumentErrors,
}

/// An object whose fields are being read.
pub(super) struct ManifestFields<'v> {
    map: Option<&'v Map<String, Value>>,
    node: ManifestNode<'v>,
    known: Vec<&'static str>,
    refused: Vec<&'static str>,
    others_allowed: bool,
}

impl<'v> ManifestNode<'v> {
    pub(super) fn root(value: &'v Value, report: &'v DocumentErrors) -> Self {
        Self {
            value: Some(value),
            path: String::new(),
            report,
        }
    }

    fn child(&self, value: Option<&'v Value>, path: String) -> Self {
        Self {
            value,
            path,
            report: self.report,
        }
    }

    pub(super) fn report(&self) -> &'v DocumentErrors {
        self.report
    }

    pub(super) fn value(&self) -> Option<&'v Value> {
        self.value
    }

    /// `None` where there is no value.
    pub(super) fn present(self) -> Option<Self> {
        self.value.is_some().then_some(self)
    }

    pub(super) fn wrong(&self, reason: impl Into<String>) {
        let error = self.error(reason.into());
        self.report.errors.borrow_mut().push(error);
    }

    /// Reports an unknown field or value: an error in a file, only logged for an API server's
    /// object.
    fn unknown(&self, reason: impl Into<String>) {
        if matches!(self.report.origin, ManifestOrigin::Object { .. }) {
            let ignored = self.error(reason.into());
            self.report.ignored.borrow_mut().push(ignored);
        } else {
            self.wrong(reason);
        }
    }

    fn error(&self, reason: String) -> ManifestError {
        ManifestError {
            origin: self.report.origin.clone(),
            path: self.path.clone(),
            reason,
        }
    }

    /// Reports the value, if there is one, as not what is `accepted`.
    pub(super) fn expected(&self, accepted: &str) {
        if self.value.is_some() {
            self.wrong(self.not_accepted(accepted));
        }
    }

    fn not_accepted(&self, accepted: &str) -> String {
        let seen = match self.value {
            None => "nothing".to_owned(),
            Some(Value::String(text)) => quoted(text),
            Some(Value::Array(_)) => "a list".to_owned(),
            Some(Value::Object(_)) => "an object".to_owned(),
            Some(other) => other.to_string(),
        };
        format!("{seen} is not accepted; accepted: {accepted}")
    }

    /// Reads an object's fields; those that `read` does not ask for are errors.
    pub(super) fn fields<T>(&self, read: impl FnOnce(&mut ManifestFields<'v>) -> T) -> T {
        let map = self.value.and_then(Value::as_object);
        if map.is_none() {
            self.expected("an object");
        }

        let mut fields = ManifestFields {
            map,
            node: self.clone(),
            known: Vec::new(),
            refused: Vec::new(),
            others_allowed: false,
        };
        let read = read(&mut fields);
        fields.finish();
        read
    }

    /// The items of a list. More than `limit` items are an error.
    pub(super) fn items(&self, limit: usize) -> Vec<Self> {
        let Some(Value::Array(items)) = self.value else {
            self.expected("a list");
            return Vec::new();
        };
        if items.len() > limit {
            let count = items.len();
            self.wrong(format!("{count} items; accepted: at most {limit}"));
            return Vec::new();
        }

        let item = |(index, value)| self.child(Some(value), format!("{}[{index}]", self.path));
        items.iter().enumerate().map(item).collect()
    }

    /// A non-empty string. Returns `""` after an error.
    pub(super) fn text(&self) -> &'v str {
        match self.value {
            Some(Value::String(text)) if text.is_empty() => self.wrong("empty; accepted: a text"),
            Some(Value::String(text)) => return text,
            _ => self.expected("a text (put numbers and true/false into quotes)"),
        }
        ""
    }

    /// An integer within `range`. Returns the start of the range after an error.
    pub(super) fn number<N: TryFrom<i64> + Copy + Into<i64>>(&self, range: RangeInclusive<N>) -> N {
        let min: i64 = (*range.start()).into();
        let max: i64 = (*range.end()).into();
        if let Some(number) = self.value.and_then(Value::as_i64)
            && (min..=max).contains(&number)
            && let Ok(number) = N::try_from(number)
        {
            return number;
        }

        self.expected(&format!("a whole number from {min} to {max}"));
        *range.start()
    }

    pub(super) fn port(&self) -> u16 {
        self.number(1..=u16::MAX)
    }

    /// One of `accepted`. Returns the first if the value is absent or wrong.
    pub(super) fn choice<T: Copy>(&self, accepted: &[(&str, T)]) -> T {
        let text = self.value.and_then(Value::as_str);
        if let Some((_, chosen)) = accepted.iter().find(|(name, _)| Some(*name) == text) {
            return *chosen;
        }

        let names: Vec<&str> = accepted.iter().map(|(name, _)| *name).collect();
        self.expected(&names.join(", "));
        accepted[0].1
    }

    /// Validates an optional value that the picker does not use.
    pub(super) fn one_of(&self, accepted: &[&str]) {
        let is_known = |value: &Value| value.as_str().is_some_and(|text| accepted.contains(&text));
        if self.value.is_some_and(|value| !is_known(value)) {
            self.unknown(self.not_accepted(&accepted.join(", ")));
        }
    }

    /// A map of strings.
    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        let Some(Value::Object(map)) = self.value else {
            self.expected("an object of texts");
            return BTreeMap::new();
        };

        let mut labels = BTreeMap::new();
        for (key, value) in map {
            if let Value::String(text) = value {
                labels.insert(key.clone(), text.clone());
            } else {
                let node = self.child(Some(value), joined(&self.path, key));
                node.expected("a text (put numbers and true/false into quotes)");
            }
        }
        labels
    }
}

impl<'v> ManifestFields<'v> {
    /// A field that may be absent; null means absent.
    pub(super) fn optional(&mut self, name: &'static str) -> ManifestNode<'v> {
        self.known.push(name);
        let value = self
            .map
            .and_then(|map| map.get(name))
            .filter(|value| !value.is_null());
        self.node.child(value, joined(&self.node.path, name))
    }

    pub(super) fn required(&mut self, name: &'static str) -> ManifestNode<'v> {
        let found = self.optional(name);
        if found.value.is_none() && self.map.is_some() {
            found.wrong("missing");
        }
        found
    }

    /// Rejects a field that other implementations support.
    pub(super) fn unsupported(&mut self, name: &'static str, reason: &str) {
        if let Some(found) = self.optional(name).present() {
            found.wrong(reason);
        }

        // The field must not be listed among the accepted ones.
        self.known.pop();
        self.refused.push(name);
    }

    /// Accepts fields that the code does not ask for.
    pub(super) fn allow_others(&mut self) {
        self.others_allowed = true;
    }

    /// Reports the fields that the code has not asked for.
    fn finish(mut self) {
        if self.others_allowed {
            return;
        }

        self.known.sort_unstable();
        for key in self.map.into_iter().flat_map(Map::keys) {
            if !self.known.contains(&key.as_str()) && !self.refused.contains(&key.as_str()) {
                let accepted = self.known.join(", ");
                let node = self.node.child(None, joined(&self.node.path, key));
                node.unknown(format!("unknown field; accepted: {accepted}"));
            }
        }
    }
}

/// `path.key`, or `path["key"]` where the key would not read as a name.
fn joined(path: &str, key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    let is_name = !key.is_empty() && key.bytes().all(is_plain);
    if !is_name {
        format!("{path}[{}]", quoted(key))
    } else if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}
