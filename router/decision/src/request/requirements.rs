//! Everything about a request that decides which engines may serve it.
//!
//! # Adding a constraint, such as an engine's label
//!
//! 1. Give [`Requirements`] a field, and set it in [`Requirements::of`]. If it comes from a header, add
//!    the header to [`HEADERS`], or our gateway will not pass it on.
//! 2. Check it in [`Requirements::permits`]. An engine's labels are in `engine.endpoint.labels`.
//! 3. Give `no_endpoint` in `refusals.rs` a message for a request that no engine meets.
//!
//! The constraint then holds in large pools, under flow control, and for the gateway's retries. Envoy
//! does not know it, so a pool that fails open serves the request anywhere while no picker answers.

use common_openai::{ApiPath, Headers, RESERVE, Refused};
use pool_discovery::HOP_HEADER;
use pool_monitor::{AllowedClusters, Engine};

use crate::request::engine_naming::EngineNaming;
use crate::request::salt_gaps::RouteWithSaltGap;
use crate::request::{AddressSet, ParsedRequest, mixed_adapters};
use crate::{ISOLATION_HEADER, RouteRequest};

/// The regions in which a request may be served, with commas between them. If the header stands
/// several times, a region must be in each.
pub const REGIONS_HEADER: &str = "x-kvatlas-regions";

/// The headers from which requirements are read.
pub(super) const HEADERS: [&str; 3] = [HOP_HEADER, ISOLATION_HEADER, REGIONS_HEADER];

/// The last parts of the paths that end a sleep or a pause.
pub(super) const WAKING_PATHS: [&str; 4] = [
    "/wake_up",
    "/resume",
    "/continue_generation",
    "/resume_memory_occupation",
];

/// All that the filter knows of a request. Requests with equal requirements share their eligible
/// engines in a cache, and their capacity in flow control. The default permits every engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Requirements {
    /// One of several pools; `None` stands for all engines.
    pub(crate) pool: Option<usize>,
    /// The target model; empty where none was read.
    pub(crate) model: String,
    engine_naming: EngineNaming,
    salt_gap: Option<RouteWithSaltGap>,
    lacks_own_salt: bool,
    subset: AddressSet,
    pub(crate) clusters: AllowedClusters,
    pub(crate) purpose: Purpose,
    /// Only in the queue: the pool has prefill engines, but the request is too short for them.
    pub(crate) skips_prefill: bool,
    /// Only in the queue: another target of a traffic split takes the request if this model loses its engines.
    pub(crate) has_fallback_model: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    /// A request of an API that the picker reads.
    #[default]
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
            engine_naming: EngineNaming::of(route, parsed),
            salt_gap: RouteWithSaltGap::of(route),
            lacks_own_salt: mixed_adapters::lacks_own_salt(route, parsed),
            subset: AddressSet::of(&route.subset),
            clusters: allowed_clusters(&route.headers),
            purpose: purpose(&route.path, parsed.path),
            skips_prefill: false,
            has_fallback_model: false,
        }
    }

    /// For a body that no decision reads.
    pub(crate) fn of_unread(path: &str, model: &str, lora_path: Option<&str>) -> Self {
        Self {
            model: model.to_owned(),
            engine_naming: EngineNaming::with_fixed_body(path, model, lora_path),
            ..Self::default()
        }
    }

    pub(crate) fn is_in_subset(&self, engine: &Engine) -> bool {
        self.subset.contains(engine.id.address)
    }

    /// Whether the request means whichever base model its engine has.
    #[must_use]
    pub fn means_default_model(&self) -> bool {
        self.engine_naming.means_default(&self.model)
    }

    pub(crate) fn has_subset(&self) -> bool {
        self.subset != AddressSet::default()
    }

    /// `None` if the request is not limited to a subset of the engines.
    pub(crate) fn without_subset(&self) -> Option<Self> {
        self.has_subset().then(|| Self {
            subset: AddressSet::default(),
            ..self.clone()
        })
    }

    /// Whether the request may touch an engine at all: to answer it, to compute its prompt, or as a
    /// P2P source. The engine may also be a peer, which has no labels. Regions concern whole clusters,
    /// so `filter/clusters.rs` checks them.
    #[must_use]
    pub fn permits(&self, engine: &Engine) -> bool {
        self.is_in_subset(engine)
            && self
                .engine_naming
                .obstacle_at(engine, &self.model)
                .is_none()
            && !self
                .salt_gap
                .is_some_and(|route| route.drops_salt_at(engine))
            && !self.mixes_adapters_at(engine)
    }

    fn mixes_adapters_at(&self, engine: &Engine) -> bool {
        self.lacks_own_salt && mixed_adapters::is_mixed_at(engine, &self.model)
    }

    /// The name that a permitted engine must be sent, if it differs from the target model's.
    #[must_use]
    pub fn model_at(&self, engine: &Engine) -> Option<String> {
        self.engine_naming.name_at(engine, &self.model)
    }

    /// Why the engine would not apply the request's model or its salt.
    pub(crate) fn obstacle_at(&self, engine: &Engine) -> Option<Refused> {
        if let Some(obstacle) = self.engine_naming.obstacle_at(engine, &self.model) {
            return Some(obstacle.refusal(&self.model, engine));
        }
        if self.mixes_adapters_at(engine) {
            return Some(mixed_adapters::refusal(&self.model));
        }

        let route = self.salt_gap.filter(|route| route.drops_salt_at(engine))?;
        Some(route.refusal())
    }

    /// Clients choose the sizes of some fields, so a cache must count them.
    pub(crate) fn heap_bytes(&self) -> usize {
        let Self {
            pool: _,
            model,
            engine_naming: _,
            salt_gap: _,
            lacks_own_salt: _,
            subset,
            clusters,
            purpose: _,
            skips_prefill: _,
            has_fallback_model: _,
        } = self;

        let regions = clusters.regions().unwrap_or_default();
        model.len() + subset.heap_bytes() + regions.len()
    }
}

fn allowed_clusters(headers: &Headers) -> AllowedClusters {
    let mut clusters = AllowedClusters::default();

    // llm-d's coordinator sends a reserved request itself, and can only reach engines of this cluster.
    let has_hopped = headers.get_all(HOP_HEADER).next().is_some();
    clusters.has_crossed = has_hopped || headers.prefers(RESERVE);

    for regions in headers.get_all(REGIONS_HEADER) {
        clusters.restrict_to_regions(regions);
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
