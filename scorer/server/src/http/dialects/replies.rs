//! Writes replies in the formats of Dynamo's and Mooncake's indexer APIs. They are serialised
//! without an intermediate document, because they may list a whole fleet.

use std::borrow::Cow;
use std::collections::BTreeMap;

use proto_model::{Endpoint, Medium};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::scoring::ScoredEndpoint;

/// For each medium, the tokens of the prefix that lies on that medium or on faster ones. The counts
/// never decrease, so the last is the longest match.
type Tokens = [u64; Medium::ALL.len()];

#[derive(Debug, PartialEq, Eq)]
struct RankMatchedTokens<'a> {
    id: Cow<'a, str>,
    rank: u32,
    tokens: Tokens,
}

/// The matched tokens of every rank, sorted by instance id and rank.
#[derive(Debug)]
pub(super) struct InstanceMatches<'a>(Vec<RankMatchedTokens<'a>>);

impl<'a> InstanceMatches<'a> {
    pub(super) fn of(
        scored_endpoints: &[&'a ScoredEndpoint],
        id: impl Fn(&'a Endpoint) -> Cow<'a, str>,
    ) -> Self {
        let counted = scored_endpoints.iter().map(|scored| RankMatchedTokens {
            id: id(&scored.publisher.endpoint),
            rank: scored.publisher.rank.0,
            tokens: tokens(scored),
        });
        let mut ranks: Vec<_> = counted.collect();
        ranks.sort_unstable_by(|a, b| a.id.cmp(&b.id).then(a.rank.cmp(&b.rank)));

        // Several endpoints may have the same id.
        ranks.dedup_by(|other, kept| {
            let same = (&other.id, other.rank) == (&kept.id, kept.rank);
            if same {
                kept.tokens = max_per_medium(kept.tokens, other.tokens);
            }
            same
        });
        Self(ranks)
    }

    /// Each instance's ranks, in the order of the ids.
    fn instances(&self) -> impl Iterator<Item = (&str, &[RankMatchedTokens<'_>])> {
        let instances = self.0.chunk_by(|a, b| a.id == b.id);
        instances.map(|ranks| (&*ranks[0].id, ranks))
    }
}

fn tokens(scored: &ScoredEndpoint) -> Tokens {
    let size = u64::from(scored.block_size());
    scored.held.within.map(|blocks| u64::from(blocks) * size)
}

fn max_per_medium(one: Tokens, other: Tokens) -> Tokens {
    std::array::from_fn(|medium| one[medium].max(other[medium]))
}

#[derive(Serialize)]
struct DynamoReply<'a> {
    scores: GpuTokensByInstance<'a>,
    /// For every block, how many ranks have it and all before it on the GPU.
    frequencies: Vec<u64>,
    instances: InstanceMatchesJson<'a>,
}

pub(super) fn dynamo<'a>(
    scored_endpoints: &[&ScoredEndpoint],
    counts: &'a InstanceMatches<'_>,
) -> impl Serialize + use<'a> {
    DynamoReply {
        scores: GpuTokensByInstance(counts),
        frequencies: frequencies(scored_endpoints),
        instances: InstanceMatchesJson {
            counts,
            names: &["longest_matched", "gpu", "dp", "cpu", "disk"],
        },
    }
}

/// Instances by tenant. The only tenant is the requested one.
pub(super) fn mooncake<'a>(
    tenant: &'a str,
    counts: &'a InstanceMatches<'_>,
) -> impl Serialize + use<'a> {
    let names = &["longest_matched", "GPU", "DP", "CPU", "DISK"];
    BTreeMap::from([(tenant, InstanceMatchesJson { counts, names })])
}

/// GPU tokens by instance and rank.
struct GpuTokensByInstance<'a>(&'a InstanceMatches<'a>);

/// GPU tokens by rank.
struct GpuTokensByRank<'a>(&'a [RankMatchedTokens<'a>]);

struct InstanceMatchesJson<'a> {
    counts: &'a InstanceMatches<'a>,
    /// The dialect's names of an instance's fields.
    names: &'static [&'static str; 5],
}

struct InstanceTokensJson<'a>(&'a [RankMatchedTokens<'a>], &'static [&'static str; 5]);

impl Serialize for GpuTokensByInstance<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let instances = self.0.instances();
        serializer.collect_map(instances.map(|(id, ranks)| (id, GpuTokensByRank(ranks))))
    }
}

impl Serialize for GpuTokensByRank<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ranks = self.0.iter();
        serializer.collect_map(ranks.map(|rank| (rank.rank, rank.tokens[Medium::Gpu as usize])))
    }
}

impl Serialize for InstanceMatchesJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let instances = self.counts.instances();
        serializer
            .collect_map(instances.map(|(id, ranks)| (id, InstanceTokensJson(ranks, self.names))))
    }
}

impl Serialize for InstanceTokensJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(ranks, [longest, gpu, dp, cpu, disk]) = self;
        // An instance with several ranks reports the best rank's counts.
        let ranked = ranks.iter().map(|rank| rank.tokens);
        let [on_gpu, on_cpu, on_disk, all] = ranked.fold(Tokens::default(), max_per_medium);

        let mut map = serializer.serialize_map(Some(5))?;
        map.serialize_entry(longest, &all)?;
        map.serialize_entry(gpu, &on_gpu)?;
        map.serialize_entry(dp, &GpuTokensByRank(ranks))?;
        map.serialize_entry(cpu, &on_cpu)?;
        map.serialize_entry(disk, &on_disk)?;
        map.end()
    }
}

/// For every block, how many ranks reach it on the GPU. Takes one pass over the ranks and one over the
/// blocks.
fn frequencies(scored_endpoints: &[&ScoredEndpoint]) -> Vec<u64> {
    let depths = || {
        scored_endpoints
            .iter()
            .map(|scored| scored.held.within[Medium::Gpu as usize] as usize)
    };

    // First the matches that end at each block, and then the sums from the last block backwards.
    let mut ends = vec![0_u64; depths().max().unwrap_or(0)];
    for depth in depths().filter(|depth| *depth > 0) {
        ends[depth - 1] += 1;
    }

    let mut ranks = 0;
    for count in ends.iter_mut().rev() {
        ranks += *count;
        *count = ranks;
    }
    ends
}
