//! The clusters that a request may go to.

use std::collections::BTreeSet;

use pool_discovery::is_region;

use crate::Engine;

/// The clusters that may serve a request. The default allows all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AllowedClusters {
    /// The allowed regions in lowercase, or `None` if all are allowed.
    regions: Option<BTreeSet<String>>,
    /// The first invalid name in a list after which no region was allowed.
    invalid_region: Option<String>,
    /// The request comes from another cluster, so it must not go on to a peer.
    pub has_crossed: bool,
}

impl AllowedClusters {
    /// Intersects the allowed regions with the comma-separated `list`. Invalid names match no region.
    pub fn restrict_to_regions(&mut self, list: &[u8]) {
        let list = String::from_utf8_lossy(list);
        let names = || list.split(',').map(str::trim);
        let remaining: BTreeSet<_> = names()
            .filter(|name| is_region(name) && self.allows_region(Some(name)))
            .map(str::to_ascii_lowercase)
            .collect();

        if remaining.is_empty() && self.invalid_region.is_none() {
            let invalid_region = names().find(|name| !name.is_empty() && !is_region(name));
            self.invalid_region = invalid_region.map(str::to_owned);
        }
        self.regions = Some(remaining);
    }

    /// An invalid region name to show in the error message. It is set only if no region is allowed.
    /// A peer that gets this name as its list allows no region either.
    #[must_use]
    pub fn invalid_region(&self) -> Option<&str> {
        self.invalid_region.as_deref()
    }

    /// The allowed regions as a comma-separated list, or `None` if all are allowed.
    #[must_use]
    pub fn regions(&self) -> Option<String> {
        let names = self.regions.as_ref()?.iter().map(String::as_str);
        Some(names.collect::<Vec<_>>().join(","))
    }

    /// An unknown region (`None`) is allowed only if all regions are.
    #[must_use]
    pub fn allows_region(&self, region: Option<&str>) -> bool {
        let Some(regions) = &self.regions else {
            return true;
        };
        region.is_some_and(|name| regions.contains(&name.to_ascii_lowercase()))
    }

    #[must_use]
    pub fn allows(&self, engine: &Engine) -> bool {
        match engine.peer() {
            None => self.allows_region(engine.own_region()),
            Some(_) if self.has_crossed => false,
            Some(peer) => self.regions.is_none() || self.allows_region(peer.region().as_deref()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_match_in_any_case() {
        let mut clusters = AllowedClusters::default();
        clusters.restrict_to_regions(b"eu,us");
        clusters.restrict_to_regions(b"EU");

        assert!(clusters.allows_region(Some("Eu")));
        assert!(!clusters.allows_region(Some("US")));
        assert_eq!(clusters.regions().as_deref(), Some("eu"));
    }

    #[test]
    fn each_list_of_regions_only_narrows() {
        let mut clusters = AllowedClusters::default();
        assert!(clusters.allows_region(None) && clusters.regions().is_none());
        clusters.restrict_to_regions(b"eu , us,\xff,");
        assert_eq!(clusters.regions().as_deref(), Some("eu,us"));
        assert!(!clusters.allows_region(None));
        clusters.restrict_to_regions(b"asia,eu");
        assert_eq!(clusters.regions().as_deref(), Some("eu"));
        clusters.restrict_to_regions(b"");
        assert!(!clusters.allows_region(Some("eu")) && !clusters.allows_region(Some("")));
    }
}
