//! Resolves the names in a request: its model and its candidates.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use proto_api::{Candidate, host_and_port};
use proto_model::{Extras, KeySpace, Lora, Publisher};
use scorer_prompt::Engine;
use scorer_replica::{Directory, KnownPublisher};

use super::view::Directories;
use super::{ScoreError, Scoring, Warnings};
use crate::models::{ModelCatalog, ModelSettings};

#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) model: String,
    /// The adapter, with its configured id and path.
    pub(crate) lora: Option<Lora>,
    pub(crate) configured: Option<Arc<ModelSettings>>,
}

impl Target {
    /// Resolves aliases and adapters: by the configuration, then by what endpoints have announced,
    /// then by the engines' lists, then by the peers' samples. An empty name means the only known
    /// model.
    pub(crate) fn resolve(
        scoring: &Scoring,
        directories: &Directories<'_>,
        model: &str,
        lora: Option<&str>,
    ) -> Result<Self, ScoreError> {
        let catalog = scoring.catalog();
        let model = match model {
            "" => only(known(&catalog, directories)).ok_or(ScoreError::ModelMissing)?,
            model => model,
        };

        let (model, named_adapter) = if let Some((found, adapter)) = catalog.find(model) {
            (found.name.clone(), adapter.cloned())
        } else if let Some(found) = announced(directories, model)? {
            found
        } else if let Some(found) = listed(scoring, directories, model) {
            found
        } else if scoring.peers.know_model(model) {
            (model.to_owned(), None)
        } else {
            return Err(unknown(&catalog, directories, model));
        };

        // The configuration adds an adapter's id and path.
        let configured = catalog.find(&model).map(|(found, _)| found);
        let lora = lora.map(Lora::named).or(named_adapter).map(|lora| {
            let adapter = configured.and_then(|found| found.adapter(&lora.name));
            adapter.cloned().unwrap_or(lora)
        });
        Ok(Self {
            model,
            lora,
            configured: configured.cloned(),
        })
    }

    /// Reads the names as SGLang does, if it serves the model: only `base:adapter` or `lora_path`
    /// select an adapter, and any other name gets the base model. Without `selects_adapter`,
    /// nothing selects one. `rules` default to those of most of the model's engines.
    pub(crate) fn of_body(
        scoring: &Scoring,
        directories: &Directories<'_>,
        model: &str,
        lora_path: Option<&str>,
        selects_adapter: bool,
        rules: Option<Engine>,
    ) -> Result<Self, ScoreError> {
        let resolve = |model: &str, lora| Self::resolve(scoring, directories, model, lora);
        let is_sglang = |target: &Self| {
            let rules = rules.unwrap_or_else(|| scoring.library().engine(&target.model));
            matches!(rules, Engine::Sglang(_))
        };

        let (target, adapter) = match resolve(model, None) {
            Ok(target) if is_sglang(&target) => (target, None),
            Err(error @ ScoreError::UnknownModel { .. }) => {
                let (base, adapter) = model.split_once(':').unzip();
                let served = scoring.engines().served();
                let only = only(served.bases().map(|(name, _)| name));
                let mut bases = base.into_iter().chain(only);
                let target = bases.find_map(|base| resolve(base.trim(), None).ok());
                (target.filter(is_sglang).ok_or(error)?, adapter)
            }
            resolved => return resolved,
        };

        if !selects_adapter {
            return resolve(&target.model, None);
        }
        let adapter = adapter.map(str::trim).filter(|name| !name.is_empty());
        resolve(&target.model, adapter.or(lora_path))
    }

    /// The spaces in which the query's blocks can have keys.
    pub(crate) fn spaces(&self, directories: &Directories<'_>) -> Vec<Arc<KeySpace>> {
        directories
            .spaces(&self.model)
            .into_iter()
            .filter(|space| self.fits(space))
            .cloned()
            .collect()
    }

    /// The space in which endpoints will store the query's blocks, if the configuration gives a
    /// block size.
    pub(crate) fn configured_space(&self) -> Option<Arc<KeySpace>> {
        let config = self.configured.as_ref()?;
        Some(Arc::new(KeySpace {
            profile: config.profile,
            model: self.model.clone(),
            lora: self.lora.as_ref().map(|lora| lora.name.clone()),
            block_size: config.block_size?,
            extras: Extras::Published,
        }))
    }

    /// Warns if there is no space, or if a block size differs from the configured one.
    pub(crate) fn warn(&self, spaces: &[Arc<KeySpace>], warnings: &mut Warnings) {
        if spaces.is_empty() {
            warnings.push(match &self.lora {
                Some(lora) => format!(
                    "no endpoint has stored blocks of model {} with adapter {}",
                    self.model, lora.name
                ),
                None => format!("no endpoint has stored blocks of model {}", self.model),
            });
        }

        let Some(size) = self.configured.as_ref().and_then(|model| model.block_size) else {
            return;
        };
        for space in spaces {
            if space.block_size != size {
                warnings.push(format!(
                    "endpoints store blocks of {} tokens, but {size} is configured for model {}",
                    space.block_size, self.model
                ));
            }
        }
    }

    /// Whether the space is that of the query's adapter. Some engine versions send only the
    /// adapter's number, which the space has as `#id`.
    pub(super) fn fits(&self, space: &KeySpace) -> bool {
        match (&self.lora, &space.lora) {
            (None, None) => true,
            (Some(lora), Some(name)) => {
                lora.name == *name || lora.id.is_some_and(|id| *name == format!("#{id}"))
            }
            _ => false,
        }
    }
}

/// Resolves a name that is not configured to an announced base model or adapter.
fn announced(
    directories: &Directories<'_>,
    name: &str,
) -> Result<Option<(String, Option<Lora>)>, ScoreError> {
    if directories.know_model(name) {
        return Ok(Some((name.to_owned(), None)));
    }

    let mut models = directories.models_with_adapter(name).into_iter();
    match (models.next(), models.next()) {
        (Some(_), Some(_)) => Err(ambiguous(directories, name)),
        (base, _) => Ok(base.map(|base| (base.to_owned(), Some(Lora::named(name))))),
    }
}

/// Resolves a name that engines list. A model without events or a tokenizer stays unknown.
fn listed(
    scoring: &Scoring,
    directories: &Directories<'_>,
    name: &str,
) -> Option<(String, Option<Lora>)> {
    let served = scoring.engines().served();
    let (first, base, is_adapter) = served.find(name)?;
    let mut names = base.names.iter();

    let model = if scoring.catalog().find(first).is_some() {
        first
    } else if let Some(with_events) = names.find(|name| directories.know_model(name)) {
        with_events
    } else if scoring.library().loaded(first).is_some() {
        first
    } else {
        return None;
    };
    Some((model.to_owned(), is_adapter.then(|| Lora::named(name))))
}

fn ambiguous(directories: &Directories<'_>, lora: &str) -> ScoreError {
    let models = directories.models_with_adapter(lora).into_iter();
    ScoreError::AmbiguousAdapter {
        lora: lora.to_owned(),
        models: models.map(str::to_owned).collect(),
    }
}

fn unknown(catalog: &ModelCatalog, directories: &Directories<'_>, model: &str) -> ScoreError {
    let known = known(catalog, directories).into_iter();
    ScoreError::UnknownModel {
        model: model.chars().take(128).collect(),
        known: known.map(str::to_owned).collect(),
    }
}

fn known<'a>(catalog: &'a ModelCatalog, directories: &'a Directories<'_>) -> BTreeSet<&'a str> {
    let configured = catalog.models().map(|model| model.name.as_str());
    directories.models().into_iter().chain(configured).collect()
}

/// The name, if there is exactly one.
pub(super) fn only<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut names = names.into_iter();
    let first = names.next()?;
    names.next().is_none().then_some(first)
}

/// Up to this many publishers per candidate, scanning all publishers is faster than looking up each
/// candidate.
const SCAN_RATIO: usize = 4;

/// A query's candidates, found by host: comparing each with each publisher would take longer
/// than the lookup itself.
#[derive(Debug)]
pub(crate) struct CandidateSet<'a> {
    candidates: &'a [Candidate],
    /// Port and index of each candidate, sorted by port: one host may have hundreds.
    by_host: HashMap<&'a str, Vec<(Option<&'a str>, usize)>>,
}

impl<'a> CandidateSet<'a> {
    pub(crate) fn new(candidates: &'a [Candidate]) -> Self {
        let mut by_host = HashMap::with_capacity(candidates.len());
        for (index, candidate) in candidates.iter().enumerate() {
            let (host, port) = host_and_port(candidate.address());
            let ports = by_host.entry(host).or_insert_with(|| Vec::with_capacity(1));
            ports.push((port, index));
        }
        for ports in by_host.values_mut() {
            ports.sort_unstable();
        }

        Self {
            candidates,
            by_host,
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.candidates.is_empty()
    }

    /// The indexes of the candidates that match the publisher.
    pub(crate) fn matching(&self, publisher: &Publisher) -> impl Iterator<Item = usize> {
        let (host, port) = host_and_port(publisher.endpoint.address());
        let at_host = self.by_host.get(host).map_or(&[][..], Vec::as_slice);

        // A port is compared only if both sides have one. Candidates without a port sort first.
        let (lower, others) = at_host.split_at(at_host.partition_point(|(own, _)| *own < port));
        let any_port = lower.iter().take_while(|(own, _)| own.is_none());
        let same_port = others
            .iter()
            .take_while(move |(own, _)| port.is_none() || *own == port);

        any_port
            .chain(same_port)
            .map(|(_, index)| *index)
            .filter(|index| self.candidates[*index].matches_cluster_and_rank(publisher))
    }

    /// The publishers that match a candidate, each once; all publishers if there are no candidates.
    /// With candidates, the time is proportional to their number.
    pub(crate) fn known<'d>(&self, directory: &'d Directory) -> Vec<&'d KnownPublisher> {
        if self.is_all() {
            return directory.publishers().collect();
        }

        if directory.len() <= SCAN_RATIO * self.len() {
            let is_named = |known: &&KnownPublisher| self.matching(&known.name).next().is_some();
            return directory.publishers().filter(is_named).collect();
        }

        let mut listed = HashSet::with_capacity(self.len());
        let mut named = Vec::with_capacity(self.len());
        for candidate in self.candidates {
            for known in directory.at_address(candidate.address()) {
                if candidate.matches_cluster_and_rank(&known.name) && listed.insert(known.slot) {
                    named.push(known);
                }
            }
        }
        named
    }

    /// The names of the candidates whose flag in `seen` is false. An alias of several addresses is
    /// listed once, and only if none of them was seen.
    pub(crate) fn unseen(&self, seen: &[bool]) -> Vec<String> {
        let flagged = || self.candidates.iter().zip(seen);
        let mut settled_aliases: HashSet<_> = flagged()
            .filter(|(candidate, seen)| **seen && candidate.is_alias())
            .map(|(candidate, _)| candidate.to_string())
            .collect();

        let mut names = Vec::new();
        for (candidate, _) in flagged().filter(|(_, seen)| !**seen) {
            let name = candidate.to_string();
            if !candidate.is_alias() || settled_aliases.insert(name.clone()) {
                names.push(name);
            }
        }
        names
    }

    pub(crate) fn len(&self) -> usize {
        self.candidates.len()
    }
}

#[cfg(test)]
mod tests {
    use proto_model::Rank;

    use super::*;

    #[test]
    fn candidates_of_one_host_are_found_by_their_port() {
        let names = ["h:81", "h", "g:80", "h:80", "c/h:80#0", "h:80#1", "h:8"];
        let candidates = names.map(|name| name.parse().unwrap());
        let set = CandidateSet::new(&candidates);
        let matching = |endpoint: &str| {
            let (endpoint, rank) = (endpoint.parse().unwrap(), Rank(0));
            let publisher = Publisher { endpoint, rank };
            set.matching(&publisher).collect::<BTreeSet<_>>()
        };
        assert_eq!(matching("c/h:80"), [1, 3, 4].into());
        assert_eq!(matching("c/h:82"), [1].into());
        assert_eq!(matching("c/h"), [0, 1, 3, 4, 6].into());
    }
}
