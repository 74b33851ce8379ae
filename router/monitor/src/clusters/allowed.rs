//! The clusters that a request may go to.

use std::collections::BTreeSet;

use router_discovery::is_region;

use crate::Engine;

/// The clusters that may serve a request. The default allows all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AllowedClusters {
    /// `None`: any region. An engine of unknown region is in none. Peers get the names as they were
    /// written, because those of older releases compare them exactly.
    regions: Option<BTreeSet<String>>,
    /// For lookups that ignore case. A client's list may be too long to scan for each name.
    lowercase_regions: BTreeSet<String>,
    /// What stood in place of a name in a list that left no region.
    malformed: Option<String>,
    /// The request comes from another cluster.
    pub has_crossed: bool,
}

impl AllowedClusters {
    /// Leaves only the regions that are also in `list`, which has commas between its names.
    pub fn confine(&mut self, list: &[u8]) {
        let list = String::from_utf8_lossy(list);
        let names = || list.split(',').map(str::trim);
        let left: BTreeSet<_> = names()
            .filter(|name| is_region(name) && self.has_region(Some(name)))
            .map(str::to_owned)
            .collect();

        if left.is_empty() && self.malformed.is_none() {
            let malformed = names().find(|name| !name.is_empty() && !is_region(name));
            self.malformed = malformed.map(str::to_owned);
        }
        self.lowercase_regions = left.iter().map(|name| name.to_ascii_lowercase()).collect();
        self.regions = Some(left);
    }

    /// The text that is no region's name, if none is left. As a list, it allows no region either.
    #[must_use]
    pub fn malformed(&self) -> Option<&str> {
        self.malformed.as_deref()
    }

    /// The regions as [`confine`](Self::confine) reads them; `None` if any will do.
    #[must_use]
    pub fn regions(&self) -> Option<String> {
        let names = self.regions.as_ref()?.iter().map(String::as_str);
        Some(names.collect::<Vec<_>>().join(","))
    }

    #[must_use]
    pub fn has_region(&self, region: Option<&str>) -> bool {
        let is_listed = |name: &str| self.lowercase_regions.contains(&name.to_ascii_lowercase());
        self.regions.is_none() || region.is_some_and(is_listed)
    }

    #[must_use]
    pub fn allows(&self, engine: &Engine) -> bool {
        match engine.peer() {
            None => self.has_region(engine.own_region()),
            Some(_) if self.has_crossed => false,
            Some(peer) => self.regions.is_none() || self.has_region(peer.region().as_deref()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_match_in_any_case_and_keep_their_spelling() {
        let mut clusters = AllowedClusters::default();
        clusters.confine(b"eu,us");
        clusters.confine(b"EU");

        assert!(clusters.has_region(Some("Eu")));
        assert!(!clusters.has_region(Some("US")));
        assert_eq!(clusters.regions().as_deref(), Some("EU"));
    }

    #[test]
    fn each_list_of_regions_only_narrows() {
        let mut reach = AllowedClusters::default();
        assert!(reach.has_region(None) && reach.regions().is_none());
        reach.confine(b"eu , us,\xff,");
        assert_eq!(reach.regions().as_deref(), Some("eu,us"));
        assert!(!reach.has_region(None));
        reach.confine(b"asia,eu");
        assert_eq!(reach.regions().as_deref(), Some("eu"));
        reach.confine(b"");
        assert!(!reach.has_region(Some("eu")) && !reach.has_region(Some("")));
    }
}
