//! A request's headers.

use bytes::Bytes;

/// The tenant and the priority that a request had in the cluster where it entered.
pub const CLIENT_HEADER: &str = "x-kvatlas-client";

/// Headers in the order they came, names in lower case. Values are bytes: HTTP does not
/// promise UTF-8.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, Bytes)>);

impl Headers {
    /// Names may be in any case. The other methods expect them in lower case.
    pub fn new<V: Into<Bytes>>(pairs: impl IntoIterator<Item = (String, V)>) -> Self {
        let pairs = pairs.into_iter().map(|(mut name, value)| {
            name.make_ascii_lowercase();
            (name, value.into())
        });
        Self(pairs.collect())
    }

    /// Replaces all values of a header.
    pub fn set(&mut self, name: &str, value: String) {
        self.0.retain(|(known, _)| known != name);
        self.0.push((name.to_owned(), value.into()));
    }

    /// Size in memory: names, values, and 64 bytes for each header.
    pub fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 64;
        self.0
            .iter()
            .map(|(name, value)| name.len() + value.len() + ENTRY_BYTES)
            .sum()
    }

    /// The first value of a header that is UTF-8.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name)
            .find_map(|value| std::str::from_utf8(value).ok())
    }

    /// The value of the first of `names` that is present.
    pub fn first_of(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.get(name))
    }

    /// Whether a `Prefer` header (RFC 7240) has this preference.
    pub fn prefers(&self, wanted: &str) -> bool {
        self.get_all("prefer")
            .flat_map(std::str::from_utf8)
            .flat_map(|value| value.split(','))
            .filter_map(|preference| preference.split([';', '=']).next())
            .any(|name| name.trim().eq_ignore_ascii_case(wanted))
    }

    /// Every value of a header, in order.
    pub fn get_all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let values = self.0.iter().filter(move |(known, _)| known == name);
        values.map(|(_, value)| &value[..])
    }
}
