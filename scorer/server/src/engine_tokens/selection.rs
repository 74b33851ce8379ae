//! Which engines may be sent a client's prompt.
//!
//! A query's candidates are the engines that may serve its request. Asking only candidates therefore
//! keeps a prompt in its pool and in its regions. A scorer that knows several clusters asks only
//! candidates in its own. With several stores, it also asks the engines that have answered its probes,
//! unless two clusters have their address.
//!
//! | the engine is known from | as a candidate | in a query without candidates |
//! |---|---|---|
//! | the pool of this process, or of a trusted one | asked | asked |
//! | the pool of any other process | asked; the API key only by a setting | not asked |
//! | its events alone | only by a setting | only by a setting |

use std::collections::BTreeSet;
use std::sync::Arc;

use proto_api::{Candidate, ScoreQuery};

use super::publishers;
use crate::engines::{BaseModel, Engines, ModelEngine, Rendering, TokenizeClient, TokenizeError};
use crate::resolve::ResolvedModelNames;
use crate::view::IndexReadView;

/// The most engines among which one prompt's engine is chosen.
const CHOICES_MAX: usize = 4;

pub(super) struct EngineSelection<'a> {
    pub(super) engines: &'a Engines,
    /// The position of the round-robin.
    pub(super) rotation: usize,
    pub(super) target: &'a ResolvedModelNames,
    pub(super) query: &'a ScoreQuery,
    pub(super) rendering: Option<&'a Rendering>,
    /// Whether a setting allows the addresses that events name.
    pub(super) includes_publishers: bool,
}

impl EngineSelection<'_> {
    /// The next engines of a round-robin that are not paused. An error says why none may be asked.
    pub(super) fn clients(&self) -> Result<Vec<Arc<TokenizeClient>>, TokenizeError> {
        let served = self.engines.served();
        let base = served.find(&self.target.model).map(|(_, base, _)| base);

        let of_pools = match base {
            Some(base) if base.engines.iter().any(|engine| engine.is_in_pool()) => {
                self.of_pools(base)
            }
            _ => Ok(Vec::new()),
        };
        if !self.includes_publishers || of_pools.as_ref().is_ok_and(|found| !found.is_empty()) {
            return of_pools;
        }
        self.of_publishers(base)
    }

    fn of_pools(&self, base: &BaseModel) -> Result<Vec<Arc<TokenizeClient>>, TokenizeError> {
        let candidates = rotated(&self.query.candidates, self.rotation);
        let engines_of = |candidate: &Candidate| base.engines_at(candidate.address());
        if !self.knows_one_cluster() {
            return self.among_clusters(base);
        }
        if !self.query.candidates.is_empty() {
            return Ok(self.first_usable(candidates.flat_map(engines_of)));
        }

        if !base.engines.iter().any(|engine| engine.is_trusted()) {
            return Err(TokenizeError::Untrusted);
        }
        Ok(self.first_usable(
            rotated(&base.engines, self.rotation).filter(|engine| engine.is_trusted()),
        ))
    }

    fn among_clusters(&self, base: &BaseModel) -> Result<Vec<Arc<TokenizeClient>>, TokenizeError> {
        let candidates = &self.query.candidates;
        let named = rotated(candidates, self.rotation).flat_map(|candidate| {
            let is_own = self.is_in_own_cluster(candidate);
            let engines = base.engines_at(candidate.address()).iter();
            engines.filter(move |engine| is_own || self.is_in_own_network(engine, Some(candidate)))
        });

        let unnamed = if candidates.is_empty() {
            &base.engines[..]
        } else {
            &[]
        };
        let unnamed = rotated(unnamed, self.rotation)
            .filter(|engine| engine.is_trusted() && self.is_in_own_network(engine, None));

        let mut allowed = named.chain(unnamed).peekable();
        allowed.peek().ok_or(TokenizeError::SeveralClusters)?;
        Ok(self.first_usable(allowed))
    }

    /// Whether the engine of one of several stores is known to be reached at its address.
    fn is_in_own_network(&self, engine: &ModelEngine, candidate: Option<&Candidate>) -> bool {
        let replicas = &self.engines.replicas;
        if !replicas.are_several() || engine.template().is_none() {
            return false;
        }

        let view = IndexReadView::of(replicas);
        let directories = view.directories();
        let mut clusters: BTreeSet<_> = directories
            .iter()
            .flat_map(|directory| directory.at_address(&engine.address))
            .filter(|known| !known.is_routed_only())
            .map(|known| known.name.endpoint.cluster())
            .collect();
        clusters.extend(candidate.and_then(Candidate::cluster));
        clusters.len() <= 1
    }

    fn first_usable<'e>(
        &self,
        engines: impl Iterator<Item = &'e Arc<ModelEngine>>,
    ) -> Vec<Arc<TokenizeClient>> {
        let mut usable: Vec<_> = engines
            .filter(|engine| {
                self.rendering
                    .is_none_or(|rendering| rendering.covers(&engine.address))
            })
            .filter(|engine| engine.is_in_pool() && !engine.client.is_paused())
            .take(CHOICES_MAX)
            .collect();

        // An engine that awaits its probes may have another template than its rendering.
        let is_probed = |engine: &&Arc<ModelEngine>| engine.probes.lock().is_answered();
        if usable.iter().any(is_probed) {
            usable.retain(is_probed);
        }
        usable
            .iter()
            .map(|engine| Arc::clone(&engine.client))
            .collect()
    }

    fn knows_one_cluster(&self) -> bool {
        let replicas = &self.engines.replicas;
        let view = IndexReadView::of(replicas);
        let directories = view.directories();

        !replicas.are_several()
            && directories
                .iter()
                .all(|directory| directory.is_empty() || directory.only_cluster().is_some())
    }

    /// The address of another cluster's engine may lead to any pod of this one.
    fn is_in_own_cluster(&self, candidate: &Candidate) -> bool {
        let own_cluster = self.engines.settings.cluster.as_str();
        let view = IndexReadView::of(&self.engines.replicas);
        let directories = view.directories();

        let mut publishers = directories
            .iter()
            .flat_map(|directory| directory.at_address(candidate.address()))
            .filter(|known| candidate.matches(&known.name))
            .peekable();
        publishers.peek().is_some()
            && publishers.all(|known| known.name.endpoint.cluster() == own_cluster)
    }

    fn of_publishers(
        &self,
        base: Option<&BaseModel>,
    ) -> Result<Vec<Arc<TokenizeClient>>, TokenizeError> {
        let candidates = &self.query.candidates;
        let addresses = publishers::addresses(
            self.engines,
            &self.target.stored,
            candidates,
            self.rendering,
        )?;

        let clients = rotated(&addresses, self.rotation).map(|address| {
            match base.and_then(|base| base.engines_at(&address.to_string()).first()) {
                Some(described) => Arc::clone(&described.client),
                None => self.engines.publisher_clients.client(*address),
            }
        });
        let usable = clients.filter(|client| !client.is_paused());
        Ok(usable.take(CHOICES_MAX).collect())
    }
}

fn rotated<T>(items: &[T], rotation: usize) -> impl Iterator<Item = &T> {
    let (earlier, later) = items.split_at(rotation % items.len().max(1));
    later.iter().chain(earlier)
}
