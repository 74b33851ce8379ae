//! Everything about a request that decides which engines may serve it.

use router_discovery::HOP_HEADER;
use router_monitor::AllowedClusters;
use router_openai::{ApiPath, Headers, RESERVE};

use crate::request::ParsedRequest;
use crate::{REGIONS_HEADER, RouteRequest, Subset};

/// The last parts of the paths that end a sleep or a pause.
const WAKING_PATHS: [&str; 4] = [
    "/wake_up",
    "/resume",
    "/continue_generation",
    "/resume_memory_occupation",
];

/// All that the filter knows of a request. Requests with equal requirements share their eligible
/// engines in a cache, and their capacity in flow control. Both follow a new field by themselves.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Requirements {
    /// One of several pools; `None` stands for all engines.
    pub(crate) pool: Option<usize>,
    /// The target model; empty where none was read.
    pub(crate) model: String,
    pub(crate) subset: Subset,
    pub(crate) clusters: AllowedClusters,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    /// A request of an API that the picker reads.
    Inference,
    /// Ends an engine's sleep or pause.
    Wake,
    /// Any other path. Its outcome says nothing about the engine's health.
    Other,
}

impl Requirements {
    pub(crate) fn of(
        pool: Option<usize>,
        route: &RouteRequest,
        parsed: &ParsedRequest<'_>,
    ) -> Self {
        Self {
            pool,
            model: parsed.target_model().to_owned(),
            subset: route.subset.clone(),
            clusters: allowed_clusters(&route.headers),
            purpose: purpose(&route.path, parsed.path),
        }
    }
}

fn allowed_clusters(headers: &Headers) -> AllowedClusters {
    let mut clusters = AllowedClusters::default();

    // llm-d's coordinator sends a reserved request itself, and can only reach engines of this cluster.
    let has_hopped = headers.get_all(HOP_HEADER).next().is_some();
    clusters.has_crossed = has_hopped || headers.prefers(RESERVE);

    for regions in headers.get_all(REGIONS_HEADER) {
        clusters.confine(regions);
    }
    clusters
}

fn purpose(path: &str, api: ApiPath) -> Purpose {
    if api != ApiPath::Unknown {
        Purpose::Inference
    } else if WAKING_PATHS.iter().any(|waking| path.ends_with(waking)) {
        Purpose::Wake
    } else {
        Purpose::Other
    }
}
